{{- if .Values.example.enabled }}
# An application with the proxy as its sidecar. Copy the container `proxy` and the volumes into your own pods.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "pontoon.name" . }}-example
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: &labels
      {{- include "pontoon.labels" . | nindent 6 }}
      app.kubernetes.io/component: example
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      initContainers:
        - name: proxy
          # This makes it a sidecar, which starts before the application and stops after it.
          restartPolicy: Always
          args: [proxy, --listen, "127.0.0.1:6379", --runtime-dir, /journal]
          {{- include "pontoon.container" . | nindent 10 }}
          # The application starts after a request has passed through the proxy.
          startupProbe:
            exec:
              command: [pontoon, ready, --proxy, "127.0.0.1:6379"]
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 300
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
            - { name: journal, mountPath: /journal }
      containers:
        - name: application
          image: {{ .Values.example.image }}
          command: [redis-cli, -r, "-1", -i, "1", incr, example:visits]
          {{- include "pontoon.securityContext" . | nindent 10 }}
          env:
            - name: REDISCLI_AUTH
              valueFrom:
                secretKeyRef: { name: {{ include "pontoon.secretName" . }}, key: password }
      volumes:
        - {{- include "pontoon.secretsVolume" (list . false) | nindent 10 }}
        # Lets the proxy requeue popped jobs after a crash.
        - { name: journal, emptyDir: { medium: Memory } }
{{- end }}
