{{- $name := printf "%s-mounter" (include "zabfs.name" .) }}
{{- $digest := list .Chart.Version .Values.image .Values.node .Values.kubeletDir | toJson | sha256sum | trunc 16 }}
{{- /* The DaemonSet deletes an outdated pod that is not ready at once, before the updater can retire it. */}}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace $name }}
{{- if ne (dig "metadata" "annotations" "zabfs/values" "" .) $digest }}
{{- range (lookup "v1" "Pod" $.Release.Namespace "").items }}
{{- $conditions := dict }}{{ range .status.conditions }}{{ $_ := set $conditions .type .status }}{{ end }}
{{- $isOurs := eq (dig "metadata" "generateName" "" .) (print $name "-") }}
{{- $isLive := and (eq (get (.metadata.labels | default dict) "app.kubernetes.io/component") "mounter") (not .metadata.deletionTimestamp) }}
{{- $hasServed := and (eq .status.phase "Running") (or (not .spec.readinessGates) (hasKey $conditions "zabfs/predecessor-retired")) }}
{{- if and $isOurs $isLive $hasServed (ne (get $conditions "Ready") "True") }}
{{- fail (printf "the mounter on node %s is not ready, and this upgrade would end its mounts. Wait for the node, or keep the pod with: kubectl -n %s label pod %s --overwrite app.kubernetes.io/component=retired-mounter" .spec.nodeName $.Release.Namespace .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
  annotations:
    zabfs/values: {{ quote $digest }}
spec:
  # Its mounts end with it. So the new pod starts beside the old one, and is ready when the updater has retired that.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "mounter") | nindent 6 }}
  template:
    metadata:
      {{- include "zabfs.podMetadata" (list . "mounter" .Values.node) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      readinessGates: [{conditionType: zabfs/predecessor-retired}]
      {{- include "zabfs.priority" (list .Values.node "system-node-critical") | nindent 6 }}
      terminationGracePeriodSeconds: {{ int .Values.node.mounterGraceSeconds }}
      # A mount reads its callers' /proc, for fencing and for the kernel's caches.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- include "zabfs.placement" (list . .Values.node) | nindent 6 }}
      tolerations: [{operator: Exists}]
      containers:
        - name: mounter
          {{- include "zabfs.image" . | nindent 10 }}
          command: [zabfs-csi, mounter, {{ printf "--dir=%s" (include "zabfs.driverDir" .) | quote }}, --pod-uid=$(POD_UID)]
          env:
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          # It has no liveness probe: a restart would kill every mount.
          readinessProbe:
            exec:
              command: [/bin/sh, -c, 'test -S "$0/m-${POD_UID%%-*}.sock"', {{ include "zabfs.driverDir" . | quote }}]
            timeoutSeconds: 5
            # A busy node must not make it unready, or the next upgrade would delete it.
            failureThreshold: 1000000
          {{- include "zabfs.resources" (list (dict "requests" .Values.node.mounterRequests) "100m" "256Mi") | nindent 10 }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ include "zabfs.kubeletDir" . | quote }}, mountPropagation: Bidirectional}
            - {name: rescue, mountPath: /var/lib/zabfs-rescue}
      volumes:
        - name: kubelet
          hostPath: {path: {{ include "zabfs.kubeletDir" . | quote }}, type: Directory}
        - name: rescue
          hostPath: {path: {{ quote .Values.node.rescueDir }}, type: DirectoryOrCreate}
---
# A drain waits until the node plugin has deleted them, which it does after their last volume.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}-retired
spec:
  # maxUnavailable would need an owner with a scale.
  minAvailable: 1000000
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "retired-mounter") | nindent 6 }}
