{{- if .Values.archive.url }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "pontoon.name" . }}-archive
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  replicas: 1
  {{- with .Values.archive.spool }}
  {{- if not (or (hasKey . "emptyDir") (hasKey . "ephemeral")) }}
  # The new pod may be unable to attach the spool until the old one has stopped. Unlike a change
  # to `Recreate`, this can also be applied to an existing Deployment on the server side.
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
  {{- end }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "pontoon.labels" . | nindent 6 }}
      app.kubernetes.io/component: archive
  template:
    metadata:
      labels:
        {{- include "pontoon.labels" . | nindent 8 }}
        app.kubernetes.io/component: archive
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      {{- with .Values.archive.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      containers:
        - name: archive
          args: [archive, {{ .Values.archive.url | quote }}, --retention, {{ .Values.archive.retention | quote }}]
          {{- include "pontoon.container" . | nindent 10 }}
            - { name: TMPDIR, value: /spool }
            {{- range $name, $value := .Values.archive.env }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          {{- with .Values.archive.existingSecret }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
          resources: {{ toJson .Values.archive.resources }}
          volumeMounts:
            - { name: spool, mountPath: /spool }
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - {{ merge (dict "name" "spool") (.Values.archive.spool | default (dict "emptyDir" dict)) | toJson }}
        - {{- include "pontoon.secretsVolume" (list . false) | nindent 10 }}
{{- end }}
