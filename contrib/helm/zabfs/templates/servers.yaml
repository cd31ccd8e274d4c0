{{- if not .Values.cluster.servers }}
{{- $name := printf "%s-server" (include "zabfs.name" $) }}
{{- $replicas := int .Values.servers.replicas }}
{{- if and .Values.storageClass.create (eq (.Values.servers.storageClassName | default (ternary .Values.storageClass.name "" .Values.storageClass.isDefault)) .Values.storageClass.name) }}
{{- fail "the servers cannot keep their data on their own volumes: set servers.storageClassName to another class" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
---
{{ include "zabfs.binding" (list . "server" "ClusterRole") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
---
{{ include "zabfs.binding" (list . "server" "Role") }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
---
apiVersion: v1
kind: Service
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
spec:
  clusterIP: None
  # The servers become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{- include "zabfs.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: metadata, port: 7101, protocol: UDP}
    - {name: data, port: 7201, protocol: UDP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "server") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
  annotations:
    {{- $fixed := dict "servers.replicas" $replicas "servers.size" .Values.servers.size "servers.storageClassName" .Values.servers.storageClassName "volumeRoot" .Values.volumeRoot "clusterDomain" .Values.clusterDomain }}
    {{ include "zabfs.fixed" (list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) $fixed "the servers' disks and certificates were made for it") }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $replicas }}
  podManagementPolicy: Parallel
  # The updater replaces them. A rolling update would stop a server although another is down.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "server") | nindent 6 }}
  template:
    metadata:
      {{- include "zabfs.podMetadata" (list . "server" .Values.servers) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      # The API server copies the field above into this one, and back. A rollback removes it only if it is stated here.
      serviceAccount: {{ $name }}
      automountServiceAccountToken: false
      # Mounts commit their last writes before these stop.
      {{- include "zabfs.priority" (list .Values.servers "system-cluster-critical") | nindent 6 }}
      terminationGracePeriodSeconds: 90
      {{- include "zabfs.placement" (list . .Values.servers) | nindent 6 }}
      securityContext: {seccompProfile: {type: RuntimeDefault}}
      {{- $affinity := .Values.servers.affinity | default dict | deepCopy }}{{ $anti := $affinity.podAntiAffinity | default dict }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "zabfs.selector" (list . "server") | fromYaml)) }}
      {{- $_ := append ($anti.requiredDuringSchedulingIgnoredDuringExecution | default list) $apart | set $anti "requiredDuringSchedulingIgnoredDuringExecution" }}
      affinity: {{ set $affinity "podAntiAffinity" $anti | toJson }}
      {{- if not .Values.servers.rescueImage }}
      initContainers:
        - name: check-disk
          {{- include "zabfs.image" . | nindent 10 }}
          command:
            - zabfs-csi
            - check-disk
            - --driver={{ .Values.driverName }}
            - --release={{ .Release.Name }}
            - --dir=/var/lib/zabfs
            {{- if .Values.servers.allowNewCluster }}
            - --allow-new-cluster
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          {{- include "zabfs.resources" (list .Values.servers.resources "250m" "256Mi") | nindent 10 }}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/zabfs}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      {{- end }}
      containers:
        {{- if .Values.servers.rescueImage }}
        # No server runs. One container has zabfs, and the other has tar.
        {{- range list "zabfs" "shell" }}
        - name: {{ . }}
          {{- if eq . "zabfs" }}
          {{- include "zabfs.image" $ | nindent 10 }}
          {{- else }}
          image: {{ quote $.Values.servers.rescueImage }}
          {{- end }}
          command: [/bin/sh, -c, 'trap exit TERM; while read -r _; do :; done']
          stdin: true
          {{- include "zabfs.resources" (list dict "100m" "128Mi") | nindent 10 }}
          {{- include "zabfs.serverAccess" $ | nindent 10 }}
        {{- end }}
        {{- else }}
        {{- range $role, $port := dict "metadata" 9701 "data" 9702 }}
        - name: {{ $role }}
          {{- include "zabfs.image" $ | nindent 10 }}
          # Pod N runs the servers N + 1. Kubernetes turns $$ into $.
          command:
            - /bin/sh
            - -c
            - |
              id=$$((INDEX + 1))
              if [ -e /tmp/began ] && [ ! -e /var/lib/zabfs/in-use ]; then
                echo "the disk was emptied or exchanged after its check; delete this pod" >&2; exit 1
              fi
              true > /var/lib/zabfs/in-use && true > /tmp/began
              case $POD_IP in *:*) POD_IP="[$POD_IP]" any="[::]" ;; *) any=0.0.0.0 ;; esac
              {{- if eq $role "data" }}
              set -- --listen "$POD_IP:7201" --host "$NODE_NAME" "$@"
              {{- else }}
              set -- --listen "$any:7101" "$@"
              {{- end }}
              exec zabfs {{ $role }}-server --id $id --dir /var/lib/zabfs/{{ $role }}-$id --cluster /etc/zabfs/cluster.json \
                --identity /etc/zabfs/{{ $role }}-$id/tls --metrics-listen "$any:{{ $port }}" "$@"
            - sh
          args: {{ index $.Values.servers (printf "%sFlags" $role) | toJson }}
          env:
            - {name: INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # For advice that works here.
            - {name: ZABFS_SERVER_POD, value: "1"}
          ports:
            - {name: {{ $role }}, containerPort: {{ ternary 7201 7101 (eq $role "data") }}, protocol: UDP}
            - {name: {{ substr 0 4 $role }}-metrics, containerPort: {{ $port }} }
          # These need no quorum. A long journal may take an hour to replay.
          startupProbe:
            httpGet: {path: /metrics, port: {{ $port }} }
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /metrics, port: {{ $port }} }
            timeoutSeconds: 10
            failureThreshold: 12
          {{- if eq $role "data" }}
          # Ready means that the next server may stop, so updates and drains wait for recovery.
          readinessProbe:
            exec:
              command: [zabfs, recovery, check]
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 1
          {{- end }}
          {{- include "zabfs.resources" (list $.Values.servers.resources "250m" "256Mi") | nindent 10 }}
          {{- include "zabfs.serverAccess" $ | nindent 10 }}
        {{- end }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        # Only the check of the disk has it.
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        - name: cluster
          secret:
            defaultMode: 0400
            {{- $holders := list "admin" }}
            {{- range untilStep 1 (add1 $replicas | int) 1 }}
            {{- $holders = concat $holders (list (printf "metadata-%d" .) (printf "data-%d" .)) }}
            {{- end }}
            {{- include "zabfs.clusterFiles" (list . $holders) | nindent 12 }}
  # Kubernetes keeps these claims when the release is uninstalled.
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.servers.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.servers.size }}
{{- end }}
