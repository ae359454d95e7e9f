{{- if .Values.proxy.enabled }}
{{- if and .Values.env.PONTOON_TLS_CA_CERT_FILE (not .Values.tls.clientSecret) }}
{{- fail "the servers require client certificates, so the proxy needs tls.clientSecret" }}
{{- end }}
{{- $name := printf "%s-proxy" (include "pontoon.name" .) }}
{{- $labels := set (include "pontoon.labels" . | fromYaml) "app.kubernetes.io/component" "proxy" | toJson }}
{{- $certificate := .Values.proxy.tlsSecret | default .Values.tls.existingSecret }}
{{- $env := dict
  "PONTOON_PROXY_LISTEN" "0.0.0.0:6379"
  "PONTOON_PROXY_ADMIN_LISTEN" "0.0.0.0:9000"
  "PONTOON_PROXY_RUNTIME_DIR" "/journal"
  "PONTOON_PROXY_DRAIN_TIME" (printf "%ds" (int .Values.stop.drainSeconds)) }}
{{- if $certificate }}
{{- $env = merge $env (dict
  "PONTOON_PROXY_LISTEN_CERT_FILE" "/certificate/tls.crt"
  "PONTOON_PROXY_LISTEN_KEY_FILE" "/certificate/tls.key") }}
{{- end }}
{{- if .Values.tls.clientSecret }}
{{- $env = set $env "PONTOON_PROXY_LISTEN_CA_CERT_FILE" "/secrets/client-ca.crt" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ .Values.proxy.replicas }}
  strategy:
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.stop.drainSeconds 30 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm: { topologyKey: {{ . }}, labelSelector: { matchLabels: {{ $labels }} } }
            {{- end }}
      containers:
        - name: proxy
          args: [proxy]
          {{- include "pontoon.container" . | nindent 10 }}
            {{- range $variable, $value := mergeOverwrite $env .Values.proxy.env }}
            - { name: {{ $variable }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }} }
            {{- end }}
          ports:
            - { name: client, containerPort: 6379 }
            - { name: admin, containerPort: 9000 }
          resources: {{ toJson .Values.proxy.resources }}
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
          # A failover affects all proxies at once, and must not leave the Service without endpoints.
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 5
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
            - { name: journal, mountPath: /journal }
            {{- if $certificate }}
            - { name: certificate, mountPath: /certificate, readOnly: true }
            {{- end }}
      volumes:
        - {{- include "pontoon.secretsVolume" (list . false) | nindent 10 }}
        - { name: journal, emptyDir: { medium: Memory } }
        {{- with $certificate }}
        - { name: certificate, secret: { secretName: {{ . }}, defaultMode: 288 } } # 0440
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  # A proxy orders a client's retry after its abandoned writes only if it sees both connections.
  sessionAffinity: {{ .Values.proxy.sessionAffinity }}
  ports:
    - { name: client, port: 6379, targetPort: client }
    - { name: admin, port: 9000, targetPort: admin }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (fromJson $labels) .Values.serviceMonitor.labels | toJson }}
spec:
  # The job is called `proxy`, because the alerts take a job with `pontoon` in its name for servers.
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels: {{ $labels }}
  endpoints:
    - { port: admin, path: /metrics, interval: {{ .Values.serviceMonitor.interval }} }
{{- end }}
{{- end }}
