{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- merge (include "pontoon.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "pontoon.serverLabels" . | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # The default is the Service's name, which another namespace may use too. The alerts look for `pontoon` in it.
        - { replacement: "{{ .Release.Namespace }}/{{ include "pontoon.name" . }}-servers", targetLabel: job }
        # A pod's address changes with each restart.
        - { sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
{{- end }}
