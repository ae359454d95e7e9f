# These settings aren't in the pods' template, so a change of `replicas` restarts no server.
# The job in founded.yaml adds the key `no-new-cluster`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
data:
  {{- $shards := include "pontoon.shards" . | fromJsonArray | reverse }}
  servers: {{ include "pontoon.addresses" (list . $shards 7001) | quote }}
  peers: {{ include "pontoon.addresses" (list . (list "0") 8001) | quote }}
  {{- if .Values.shards }}
  all-peers: {{ include "pontoon.addresses" (list . $shards 8001) | quote }}
  {{- end }}
