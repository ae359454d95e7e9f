{{- if not .Values.existingSecret }}
{{- $known := (lookup "v1" "Secret" .Release.Namespace (include "pontoon.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "pontoon.name" . }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive `helm uninstall`, and the data in them needs this password.
    helm.sh/resource-policy: keep
{{- if not (or $known (lookup "v1" "Secret" .Release.Namespace "")) }}
# Rendered without access to Kubernetes, so every render generates new secrets, which must not replace these.
immutable: true
{{- end }}
data:
  password: {{ $known.password | default (randAlphaNum 32 | b64enc) | quote }}
  secret: {{ $known.secret | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}
