# Headless service that gives each server a DNS name.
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
# A single address for clients that don't use the proxy. It routes to any ready server.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  selector: {{- include "pontoon.serverLabels" . | nindent 4 }}
  ports:
    - { name: client, port: 7001, targetPort: client }
