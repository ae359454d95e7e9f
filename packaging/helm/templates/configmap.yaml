# These settings aren't in the pods' template, so a change of `replicas` or `newCluster` restarts no server.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
data:
  servers: {{ include "pontoon.addresses" (list . 7001) | quote }}
  peers: {{ include "pontoon.addresses" (list . 8001) | quote }}
  no-new-cluster: {{ not .Values.newCluster | quote }}
