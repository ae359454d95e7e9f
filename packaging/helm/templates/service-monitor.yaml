{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- merge (include "pontoon.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  # The job gets the name of the headless service. The alerts look for `pontoon` in it.
  selector:
    matchLabels: {{- include "pontoon.serverLabels" . | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # A pod's address changes with each restart.
        - { sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- end }}
