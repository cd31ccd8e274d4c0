apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.driverName }}
spec:
  attachRequired: false
  # For Events on pods.
  podInfoOnMount: true
  # The default would skip volumes that several pods write.
  fsGroupPolicy: File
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
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ $key }}: {{ toString $value | toJson }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
