apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driverName }}
  annotations:
    {{- $installed := lookup "storage.k8s.io/v1" "CSIDriver" "" .Values.driverName }}
    {{ include "zabfs.fixed" (list $installed (dict "fullnameOverride" (.Values.fullnameOverride | default "")) "the servers' claims and the mounters have these names") }}
spec:
  attachRequired: false
  # For Events on pods.
  podInfoOnMount: true
  fsGroupPolicy: {{ .Values.fsGroupPolicy | default "File" }}
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ quote .isDefault }}
    {{- $fixed := dict "storageClass.parameters" .parameters "storageClass.reclaimPolicy" .reclaimPolicy "storageClass.volumeBindingMode" .volumeBindingMode }}
    {{- $advice := printf "run 'kubectl delete storageclass %s' first, which affects no volume" .name }}
    {{ include "zabfs.fixed" (list (lookup "storage.k8s.io/v1" "StorageClass" "" .name) $fixed $advice) }}
provisioner: {{ quote $.Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
volumeBindingMode: {{ .volumeBindingMode }}
{{- /* YAML reads an unquoted off as false. */}}
{{- $writeThrough := get (dict "always" "write_through=always" "true" "write_through=always" "off" "nowrite_through" "false" "nowrite_through") (toString .writeThrough) }}
{{- with concat (compact (list $writeThrough)) (default (list) .mountOptions) }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "zabfs.text" $value | toJson }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
