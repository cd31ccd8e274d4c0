{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  namespace: {{ quote $.Release.Namespace }}
  name: {{ include "zabfs.name" $ }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: zabfs
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  podMetricsEndpoints:
    - port: metrics
    - port: meta-metrics
    - port: data-metrics
{{- end }}
