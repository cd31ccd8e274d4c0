{{/*
`helm upgrade --reuse-values` takes the installed chart's defaults. So a value that an earlier chart lacks has its default here.
*/}}

{{/* The beginning of the objects' names. */}}
{{- define "zabfs.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* A value as it was typed. YAML files give every number as a float. */}}
{{- define "zabfs.text" -}}
{{ ternary (int64 .) . (kindIs "float64" .) }}
{{- end }}

{{/* Takes the root and a component's name. */}}
{{- define "zabfs.selector" -}}
app.kubernetes.io/name: zabfs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* A pod's labels and annotations. Takes the root, a component's name, its values, and perhaps further annotations. */}}
{{- define "zabfs.podMetadata" -}}
{{- $values := index . 2 -}}
labels: {{ merge (include "zabfs.selector" (slice . 0 2) | fromYaml) ($values.podLabels | default dict) | toJson }}
{{- with merge (dict) (slice . 3 | first | default dict) ($values.podAnnotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
A container's resources. Takes the given ones, and the requests for cpu and memory that apply where those name none.
Without a request, a container gets next to no processor time beside a busy pod.
*/}}
{{- define "zabfs.resources" -}}
{{- $all := first . | default dict | deepCopy }}{{ $requests := $all.requests | default dict }}
{{- range $name, $amount := dict "cpu" (index . 1) "memory" (index . 2) }}
{{- if not (or (hasKey $requests $name) (hasKey ($all.limits | default dict) $name)) }}
{{- $_ := set $requests $name $amount }}
{{- end }}
{{- end -}}
resources: {{ set $all "requests" $requests | toJson }}
{{- end }}

{{/* Takes a component's values, and its default priority class. */}}
{{- define "zabfs.priority" -}}
priorityClassName: {{ dig "priorityClassName" (last .) (first .) | quote }}
{{- end }}

{{/* The name of an object outside namespaces. */}}
{{- define "zabfs.globalName" -}}
{{ .Release.Namespace }}-{{ include "zabfs.name" . }}
{{- end }}

{{/* The host names of the chart's own servers, separated by commas. */}}
{{- define "zabfs.hosts" -}}
{{- range $index := until (int .Values.servers.replicas) -}}
{{ if $index }},{{ end }}{{ include "zabfs.name" $ }}-server-{{ $index }}.{{ include "zabfs.name" $ }}-server.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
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
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | include "zabfs.text") | quote }}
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
{{- with (last .).topologySpreadConstraints }}
topologySpreadConstraints: {{ toJson . }}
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
{{- $name := printf "%s-%s" (ternary (include "zabfs.globalName" $root) (include "zabfs.name" $root) (eq $kind "ClusterRole")) $component -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}
  {{- if eq $kind "Role" }}
  namespace: {{ quote $root.Release.Namespace }}
  {{- end }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }} }
subjects:
  - {kind: ServiceAccount, name: {{ include "zabfs.name" $root }}-{{ $component }}, namespace: {{ quote $root.Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $name }}
  {{- if eq $kind "Role" }}
  namespace: {{ quote $root.Release.Namespace }}
  {{- end }}
{{- end }}

{{/* The files of the servers' Secret for these holders of certificates. Takes the root and the holders. */}}
{{- define "zabfs.clusterFiles" -}}
secretName: {{ include "zabfs.name" (first .) }}-servers
items:
  - {key: cluster.json, path: cluster.json}
  {{- range $holder := last . }}
  {{- range list "ca.pem" "cert.pem" "key.pem" }}
  - {key: {{ $holder }}_tls_{{ . }}, path: {{ $holder }}/tls/{{ . }} }
  {{- end }}
  {{- end }}
{{- end }}

{{/* The placement and rights of the pods that run beside the controller. */}}
{{- define "zabfs.helperPod" -}}
{{ include "zabfs.placement" (list . (omit .Values.controller "topologySpreadConstraints")) }}
{{- with .Values.controller.affinity }}
affinity: {{ toJson . }}
{{- end }}
{{ include "zabfs.priority" (list .Values.controller "") }}
securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
{{- end }}
