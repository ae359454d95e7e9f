{{- include "pontoon.checkScaleDown" . }}
{{- $name := include "pontoon.name" . }}
{{- $env := dict
  "PONTOON_PEER_LISTEN" "0.0.0.0:8001"
  "PONTOON_ADVERTISE" (printf "$(POD_NAME).%s:8001" (include "pontoon.domain" .))
  "PONTOON_SECRET_FILE" "/secrets/secret"
  "PONTOON_DRAIN_TIME" (printf "%ds" (int .Values.stop.drainSeconds)) }}
{{- if .Values.tls.existingSecret }}
{{- $env = merge $env (dict
  "PONTOON_TLS_CERT_FILE" "/secrets/tls.crt"
  "PONTOON_TLS_KEY_FILE" "/secrets/tls.key") }}
{{- end }}
{{- if and .Values.tls.caBundle (not .Values.tls.existingSecret) }}{{ fail "tls.caBundle needs tls.existingSecret" }}{{ end }}
{{- if .Values.tls.clientSecret }}
{{- if not .Values.tls.existingSecret }}{{ fail "tls.clientSecret needs tls.existingSecret" }}{{ end }}
{{- $env = set $env "PONTOON_TLS_CA_CERT_FILE" "/secrets/client-ca.crt" }}
{{- end }}
{{- range $shard := include "pontoon.shards" . | fromJsonArray }}
{{- $labels := include "pontoon.shardLabels" (list $ $shard) }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "pontoon.shardName" (list . $shard) }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $name }}-servers
  replicas: {{ .Values.replicas }}
  # No server is ready without a quorum, so they can't start one after another.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.stop.waitSeconds .Values.stop.drainSeconds 60 }}
      affinity:
        podAntiAffinity:
          {{- $servers := dict "matchLabels" (fromYaml $labels) | toJson }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: {{ $servers }} }
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm: { topologyKey: {{ . }}, labelSelector: {{ $servers }} }
            {{- end }}
      containers:
        - name: server
          {{- if eq $shard "0" }}
          args: [serve]
          {{- else }}
          # These pods never bootstrap a cluster. They wait for their split, or join their shard once it exists.
          args: [serve, --for-split, --shard, {{ quote $shard }}]
          {{- end }}
          {{- include "pontoon.container" . | nindent 10 }}
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            {{- if eq $shard "0" }}
            - name: PONTOON_CLUSTER_NAME
              value: {{ .Values.env.PONTOON_CLUSTER_NAME | default $name | quote }}
            - name: PONTOON_PEERS
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: peers }
            - name: PONTOON_NO_NEW_CLUSTER
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: no-new-cluster, optional: true }
            {{- else }}
            - name: PONTOON_JOIN
              valueFrom:
                configMapKeyRef: { name: {{ $name }}, key: all-peers }
            {{- end }}
            {{- range $variable, $value := omit (mergeOverwrite $env .Values.env) "PONTOON_CLUSTER_NAME" }}
            {{- /* Helm reads numbers as floats, and would print a million as 1e+06. */}}
            - { name: {{ $variable }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }} }
            {{- end }}
          ports:
            - { name: client, containerPort: 7001 }
            - { name: peer, containerPort: 8001 }
            - { name: admin, containerPort: 9001 }
          resources: {{ toJson .Values.resources }}
          # A server is alive while it recovers or waits for the others, so it needs no startup probe.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            # An unready pod would block the rollout of a fix for a mismatch.
            httpGet: { path: "/readyz?exclude=mismatch", port: admin }
            periodSeconds: 2
            timeoutSeconds: 3
          lifecycle:
            # A new member is ready before it votes. SIGTERM follows this command, and drains the server.
            preStop:
              exec:
                command: [pontoon, wait, --safe-to-stop, --shard, {{ quote $shard }}, --timeout, {{ .Values.stop.waitSeconds }}s]
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - {{- include "pontoon.secretsVolume" (list . true) | nindent 10 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
{{- end }}
{{- end }}
