{{- /* A server-side apply cannot switch an earlier chart's StatefulSet to OnDelete, because nobody owns the default that is in the way. */}}
{{- $servers := printf "%s-server" (include "zabfs.name" .) }}{{ $name := printf "%s-handover" (include "zabfs.name" .) }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace $servers | dig "spec" "updateStrategy" "rollingUpdate" dict }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "annotations" $hook | toJson }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [patch], resourceNames: [{{ $servers }}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: batch/v1
kind: Job
metadata: {{ $metadata }}
spec:
  template:
    metadata:
      {{- include "zabfs.podMetadata" (list . "handover" .Values.controller) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: OnFailure
      {{- include "zabfs.helperPod" . | nindent 6 }}
      containers:
        - name: handover
          {{- include "zabfs.image" . | nindent 10 }}
          command: [zabfs-csi, hand-over, --servers={{ $servers }}]
          {{- include "zabfs.resources" (list .Values.controller.resources "50m" "64Mi") | nindent 10 }}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
{{- end }}
