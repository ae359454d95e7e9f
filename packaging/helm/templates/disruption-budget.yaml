{{- range include "pontoon.shards" . | fromJsonArray }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "pontoon.shardName" (list $ .) }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "pontoon.shardLabels" (list $ .) | nindent 6 }}
{{- end }}
