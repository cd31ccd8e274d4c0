apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mounter
spec:
  # Its mounts end with it, so no upgrade replaces it.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "mounter") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "zabfs.selector" (list . "mounter") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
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
          command: [zabfs-csi, mounter, {{ printf "--dir=%s" (include "zabfs.driverDir" .) | quote }}]
          # It has no liveness probe: a restart would kill every mount.
          readinessProbe:
            exec:
              command: [/bin/sh, -c, 'test -S "$0"', {{ printf "%s/mounter.sock" (include "zabfs.driverDir" .) | quote }}]
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ include "zabfs.kubeletDir" . | quote }}, mountPropagation: Bidirectional}
            - {name: rescue, mountPath: /var/lib/zabfs-rescue}
      volumes:
        - name: kubelet
          hostPath: {path: {{ include "zabfs.kubeletDir" . | quote }}, type: Directory}
        - name: rescue
          hostPath: {path: {{ quote .Values.node.rescueDir }}, type: DirectoryOrCreate}
