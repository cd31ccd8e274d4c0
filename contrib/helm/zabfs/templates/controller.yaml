apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-controller
---
{{ include "zabfs.binding" (list . "controller" "ClusterRole") }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
---
{{ include "zabfs.binding" (list . "controller" "Role") }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, update], resourceNames: [{{ quote .Values.driverName }}]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  annotations:
    {{- $installed := lookup "apps/v1" "Deployment" .Release.Namespace (printf "%s-controller" .Release.Name) }}
    {{ include "zabfs.fixed" (list $installed (dict "driverName" .Values.driverName) "the volumes name their driver") }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "zabfs.selector" (list . "controller") | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      {{- include "zabfs.placement" (list . .Values.controller) | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: controller
          {{- include "zabfs.image" . | nindent 10 }}
          command:
            - zabfs-csi
            - controller
            - --driver={{ .Values.driverName }}
            - --root={{ .Values.volumeRoot }}
            - {{ printf "--servers=%s" (include "zabfs.servers" .) | quote }}
            - --identity=/etc/zabfs-csi
            - --http-port=9703
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          {{- include "zabfs.probes" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: identity, mountPath: /etc/zabfs-csi, readOnly: true}
      volumes:
        - name: identity
          secret:
            secretName: {{ .Values.cluster.controllerSecret | default (printf "%s-controller" .Release.Name) | quote }}
            defaultMode: 0440
