{{- define "zabfs.setupPod" -}}
metadata:
  {{- include "zabfs.podMetadata" (list . "setup" .Values.controller) | nindent 2 }}
spec:
  serviceAccountName: {{ include "zabfs.name" $ }}-setup
  restartPolicy: OnFailure
  {{- include "zabfs.helperPod" . | nindent 2 }}
  containers:
    - name: setup
      {{- include "zabfs.image" . | nindent 6 }}
      command:
        - zabfs-csi
        - setup
        - --name={{ include "zabfs.name" $ }}
        - --hosts={{ include "zabfs.hosts" . }}
        - --root={{ .Values.volumeRoot }}
        {{- with .Values.servers.authority }}
        {{- if .generation }}
        - --authority-generation={{ int .generation }}
        - {{ printf "--without=%s" (join "," .without) | replace "$" "$$" | quote }}
        {{- if .compromised }}
        - --compromised
        {{- end }}
        {{- end }}
        {{- end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
      {{- include "zabfs.resources" (list .Values.controller.resources "50m" "64Mi") | nindent 6 }}
      securityContext: {{- include "zabfs.unprivileged" . | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: tmp
      emptyDir: {medium: Memory}
{{- end }}
{{- if not .Values.cluster.servers }}
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}-setup
---
{{ include "zabfs.binding" (list . "setup" "Role") }}
# It changes a Secret only for a rotation.
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get{{ if (.Values.servers.authority).generation }}, update{{ end }}]
    resourceNames:
      {{- range list "authority" "servers" "controller" "node" }}
      - {{ include "zabfs.name" $ }}-{{ . }}
      {{- end }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, patch]
    resourceNames:
      {{- range until (int .Values.servers.replicas) }}
      - state-{{ include "zabfs.name" $ }}-server-{{ . }}
      {{- end }}
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
---
apiVersion: batch/v1
kind: Job
metadata:
  namespace: {{ quote $.Release.Namespace }}
  # A Job cannot be changed or repeated, so each template and revision has its own. Rendered manifests are all revision 1.
  name: {{ include "zabfs.name" $ | trunc 42 | trimAll "-." }}-setup-{{ .Release.Revision }}-{{ include "zabfs.setupPod" . | sha256sum | trunc 8 }}
spec:
  backoffLimit: 20
  template: {{- include "zabfs.setupPod" . | nindent 4 }}
{{- end }}
