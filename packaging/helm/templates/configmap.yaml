# These settings aren't in the pods' template, so a change of `replicas` or `newCluster` restarts no server.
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
  no-new-cluster: {{ not .Values.newCluster | quote }}
