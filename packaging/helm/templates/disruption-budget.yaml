apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "pontoon.serverLabels" . | nindent 6 }}
