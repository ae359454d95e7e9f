{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "pontoon.name" .) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job whose pod can't start would keep all later ones from running.
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels:
            {{- include "pontoon.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "pontoon.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              args: [backup, /backups, --keep, {{ .Values.backup.keep | quote }}]
              {{- include "pontoon.container" . | nindent 14 }}
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: secrets, mountPath: /secrets, readOnly: true }
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: {{ .Values.backup.existingClaim | default $name }} }
            - {{- include "pontoon.secretsVolume" (list . false) | nindent 14 }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: { storage: {{ .Values.backup.size }} }
{{- end }}
{{- end }}
