{{/* Takes the root and a component's name. */}}
{{- define "zabfs.selector" -}}
app.kubernetes.io/name: zabfs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name of an object outside namespaces. */}}
{{- define "zabfs.globalName" -}}
{{ .Release.Namespace }}-{{ .Release.Name }}
{{- end }}

{{/* The host names of the chart's own servers, separated by commas. */}}
{{- define "zabfs.hosts" -}}
{{- range $index := until (int .Values.servers.replicas) -}}
{{ if $index }},{{ end }}{{ $.Release.Name }}-server-{{ $index }}.{{ $.Release.Name }}-server.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end -}}
{{- end }}

{{- define "zabfs.servers" -}}
{{ .Values.cluster.servers | join "," | default (include "zabfs.hosts" .) }}
{{- end }}

{{- define "zabfs.kubeletDir" -}}
{{ clean .Values.kubeletDir }}
{{- end }}

{{- define "zabfs.driverDir" -}}
{{ include "zabfs.kubeletDir" . }}/plugins/{{ .Values.driverName }}
{{- end }}

{{- define "zabfs.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Takes the root and a component's values. */}}
{{- define "zabfs.placement" -}}
enableServiceLinks: false
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (last .).nodeSelector | toJson }}
{{- with (last .).tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
An annotation with values that no upgrade may change. Otherwise it would be applied in part, or leave a driver that cannot work.
Takes the installed object, the values by their names, and the advice.
*/}}
{{- define "zabfs.fixed" -}}
{{- $values := index . 1 }}{{ $advice := index . 2 -}}
{{- range $name, $old := dig "metadata" "annotations" "zabfs/fixed" "{}" (first .) | fromJson }}
{{- if ne (toJson $old) (toJson (get $values $name)) }}
{{- fail (printf "%s cannot be changed from %s: %s" $name (toJson $old) $advice) }}
{{- end }}
{{- end -}}
zabfs/fixed: {{ toJson $values | quote }}
{{- end }}

{{- define "zabfs.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "zabfs.serverAccess" -}}
securityContext: {{- include "zabfs.unprivileged" . | nindent 2 }}
volumeMounts:
  - {name: state, mountPath: /var/lib/zabfs}
  - {name: cluster, mountPath: /etc/zabfs, readOnly: true}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "zabfs.probes" -}}
ports:
  - {name: metrics, containerPort: 9703}
readinessProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 5
  timeoutSeconds: 5
livenessProbe:
  httpGet: {path: /healthz, port: metrics}
  timeoutSeconds: 5
  failureThreshold: 6
{{- end }}

{{/* Binds a role to a component's account, and begins that role; its rules follow. Takes the root, a component, and the kind of role. */}}
{{- define "zabfs.binding" -}}
{{- $root := index . 0 }}{{ $component := index . 1 }}{{ $kind := index . 2 -}}
{{- $name := printf "%s-%s" (ternary (include "zabfs.globalName" $root) $root.Release.Name (eq $kind "ClusterRole")) $component -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ $root.Release.Name }}-{{ $component }}, namespace: {{ quote $root.Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
{{- end }}
