apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}-node
---
{{ include "zabfs.binding" (list . "node" "ClusterRole") }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
  {{- if .Values.node.evictPods }}
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  {{- end }}
---
{{ include "zabfs.binding" (list . "node" "Role") }}
# For retired mounters.
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}-node
spec:
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "node") | nindent 6 }}
  template:
    metadata:
      {{- include "zabfs.podMetadata" (list . "node" .Values.node) | nindent 6 }}
    spec:
      serviceAccountName: {{ include "zabfs.name" $ }}-node
      {{- include "zabfs.priority" (list .Values.node "system-node-critical") | nindent 6 }}
      {{- include "zabfs.placement" (list . .Values.node) | nindent 6 }}
      tolerations: [{operator: Exists}]
      containers:
        - name: node
          {{- include "zabfs.image" . | nindent 10 }}
          command:
            - zabfs-csi
            - node
            - --driver={{ .Values.driverName }}
            - {{ printf "--dir=%s" (include "zabfs.driverDir" .) | quote }}
            - {{ printf "--registry=%s/plugins_registry" (include "zabfs.kubeletDir" .) | quote }}
            - {{ printf "--servers=%s" (include "zabfs.servers" .) | quote }}
            - --identity=/etc/zabfs-csi
            - --http-port=9703
            - --release={{ .Release.Name }}
            {{- if .Values.node.evictPods }}
            - --evict
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            # This and the volume `rescue` are for `zabfs rescue`.
            {{- $servers := list }}
            {{- range splitList "," (include "zabfs.servers" .) }}
            {{- $servers = append $servers (ternary . (print . ":7101") (regexMatch ":[0-9]+$" .)) }}
            {{- end }}
            - {name: SERVERS, value: {{ join "," $servers | quote }} }
          {{- include "zabfs.probes" . | nindent 10 }}
          {{- include "zabfs.resources" (list .Values.node.resources "50m" "64Mi") | nindent 10 }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: kubelet, mountPath: {{ include "zabfs.kubeletDir" . | quote }}, mountPropagation: Bidirectional}
            - {name: identity, mountPath: /etc/zabfs-csi, readOnly: true}
            - {name: rescue, mountPath: /var/lib/zabfs-rescue}
      volumes:
        - name: rescue
          hostPath: {path: {{ quote .Values.node.rescueDir }}, type: DirectoryOrCreate}
        - name: kubelet
          hostPath: {path: {{ include "zabfs.kubeletDir" . | quote }}, type: Directory}
        - name: identity
          secret:
            secretName: {{ .Values.cluster.nodeSecret | default (printf "%s-node" (include "zabfs.name" $)) | quote }}
            defaultMode: 0400
