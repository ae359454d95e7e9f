{{- if .Values.shards }}
{{- $steps := list (dict "name" "strict" "args" (list "config" "cluster-mode" "strict" "--timeout" "1m")) }}
{{- with .Values.pins }}
{{- $steps = prepend $steps (dict "name" "pin" "args" (list "pin" (join "," .) "--timeout" "1m")) }}
{{- end }}
{{- $split := ternary (list "split" "--accept-reordering") (list "split") (default false .Values.acceptReordering) }}
{{- range include "pontoon.shards" . | fromJsonArray | initial }}
{{- $steps = append $steps (dict "name" (printf "split-%s" .) "args" (concat $split (list "--at" .))) }}
{{- end }}
{{- $steps = append $steps (dict "name" "wait" "args" (list "wait" "--timeout" "10m")) }}
# Splits off the shards that don't exist yet. A step fails until its servers have joined, and is then retried.
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* Jobs are immutable, so the name changes with the values. */}}
  name: {{ include "pontoon.name" . }}-split-{{ list .Values .Chart.Version .Chart.AppVersion | toJson | sha256sum | trunc 8 }}
  labels:
    {{- include "pontoon.labels" . | nindent 4 }}
    app.kubernetes.io/component: split
spec:
  backoffLimit: 1000
  template:
    metadata:
      labels:
        {{- include "pontoon.labels" . | nindent 8 }}
        app.kubernetes.io/component: split
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      {{- range $field, $some := dict "initContainers" (initial $steps) "containers" (list (last $steps)) }}
      {{ $field }}:
        {{- range $some }}
        - name: {{ .name }}
          args: {{ toJson .args }}
          {{- include "pontoon.container" $ | nindent 10 }}
            {{- if $.Values.tls.existingSecret }}
            - { name: PONTOON_CA_CERT_FILE, value: /secrets/ca.crt }
            {{- end }}
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
        {{- end }}
      {{- end }}
      volumes:
        - {{- include "pontoon.secretsVolume" (list . false) | nindent 10 }}
{{- end }}
