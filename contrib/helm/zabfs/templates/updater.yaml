{{- $name := printf "%s-updater" (include "zabfs.name" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
---
{{ include "zabfs.binding" (list . "updater" "Role") }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, patch, delete]}
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
  - {apiGroups: [""], resources: [serviceaccounts], verbs: [get], resourceNames: [{{ include "zabfs.name" . }}-node]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ include "zabfs.name" . }}-server]}
  - {apiGroups: [""], resources: [events], verbs: [get, create, update]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ $name }}
spec:
  replicas: 1
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  # It is ready when the servers are up to date, which can take as long as their recovery.
  progressDeadlineSeconds: 86400
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "updater") | nindent 6 }}
  template:
    metadata:
      {{- /* It restarts whenever the servers change, so that no wait ends at its earlier readiness. */}}
      {{- $digest := list .Chart.Version .Values.image .Values.servers | toJson | sha256sum | trunc 16 }}
      {{- include "zabfs.podMetadata" (list . "updater" .Values.controller (dict "zabfs/values" $digest)) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "zabfs.helperPod" . | nindent 6 }}
      containers:
        - name: updater
          {{- include "zabfs.image" . | nindent 10 }}
          command:
            - zabfs-csi
            - updater
            - --release={{ .Release.Name }}
            - --owner={{ include "zabfs.name" . }}-node
            - --ready-file=/tmp/ready
            {{- if not .Values.cluster.servers }}
            - --servers={{ include "zabfs.name" . }}-server
            {{- end }}
          readinessProbe:
            exec:
              command: [/bin/sh, -c, 'test -e /tmp/ready || ! echo "not every server is up to date and ready"']
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1
          {{- include "zabfs.resources" (list .Values.controller.resources "50m" "64Mi") | nindent 10 }}
          securityContext: {{- include "zabfs.unprivileged" . | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if not .Values.cluster.servers }}
            - {name: cluster, mountPath: /etc/zabfs, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if not .Values.cluster.servers }}
        # For `zabfs recovery check`.
        - name: cluster
          secret:
            defaultMode: 0440
            {{- include "zabfs.clusterFiles" (list . (list "admin")) | nindent 12 }}
        {{- end }}
