{{- if not .Values.cluster.servers }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-setup
---
{{ include "zabfs.binding" (list . "setup" "Role") }}
# It can replace no Secret.
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames:
      {{- range list "authority" "servers" "controller" "node" }}
      - {{ $.Release.Name }}-{{ . }}
      {{- end }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, patch]
    resourceNames:
      {{- range until (int .Values.servers.replicas) }}
      - state-{{ $.Release.Name }}-server-{{ . }}
      {{- end }}
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each revision has its own.
  name: {{ .Release.Name }}-setup-{{ .Release.Revision }}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {{- include "zabfs.selector" (list . "setup") | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-setup
      restartPolicy: OnFailure
      {{- include "zabfs.placement" (list . .Values.controller) | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: setup
          {{- include "zabfs.image" . | nindent 10 }}
          command:
            - zabfs-csi
            - setup
            - --name={{ .Release.Name }}
            - --hosts={{ include "zabfs.hosts" . }}
            - --root={{ .Values.volumeRoot }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory}
{{- end }}
