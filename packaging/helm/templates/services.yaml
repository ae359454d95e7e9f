# A name for each server.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pontoon.name" . }}-servers
  labels: {{- include "pontoon.serverLabels" . | nindent 4 }}
spec:
  clusterIP: None
  # A server becomes ready only after the others have reached it.
  publishNotReadyAddresses: true
  selector: {{- include "pontoon.serverLabels" . | nindent 4 }}
  ports:
    - { name: client, port: 7001, targetPort: client }
    - { name: peer, port: 8001, targetPort: peer }
    - { name: admin, port: 9001, targetPort: admin }
---
# One address for clients without the proxy. It leads to any server that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  selector: {{- include "pontoon.serverLabels" . | nindent 4 }}
  ports:
    - { name: client, port: 7001, targetPort: client }
