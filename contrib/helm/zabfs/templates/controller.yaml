apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}-controller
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
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}-controller
  annotations:
    {{- $installed := lookup "apps/v1" "Deployment" .Release.Namespace (printf "%s-controller" (include "zabfs.name" $)) }}
    {{ include "zabfs.fixed" (list $installed (dict "driverName" .Values.driverName) "the volumes name their driver") }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      {{- include "zabfs.podMetadata" (list . "controller" .Values.controller) | nindent 6 }}
    spec:
      serviceAccountName: {{ include "zabfs.name" $ }}-controller
      {{- include "zabfs.placement" (list . .Values.controller) | nindent 6 }}
      {{- include "zabfs.priority" (list .Values.controller "") | nindent 6 }}
      {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "zabfs.selector" (list . "controller") | fromYaml)) }}
      {{- $affinity := dict "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $apart))) }}
      affinity: {{ merge (dict) (.Values.controller.affinity | default dict) $affinity | toJson }}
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
          {{- include "zabfs.resources" (list .Values.controller.resources "50m" "64Mi") | nindent 10 }}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: identity, mountPath: /etc/zabfs-csi, readOnly: true}
      volumes:
        - name: identity
          secret:
            secretName: {{ .Values.cluster.controllerSecret | default (printf "%s-controller" (include "zabfs.name" $)) | quote }}
            defaultMode: 0440
