{{/* The name of the cluster and of its objects. A CronJob's name, with its suffix, has 52 characters at most. */}}
{{- define "pontoon.name" -}}
{{- $name := ternary .Release.Name (printf "%s-pontoon" .Release.Name) (contains "pontoon" .Release.Name) -}}
{{- if gt (len $name) 44 }}{{ fail (printf "%s has more than 44 characters: choose a shorter release name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The domain in which each server has its name. */}}
{{- define "pontoon.domain" -}}
{{ include "pontoon.name" . }}-servers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of all servers. Takes a list: the context, and a port. */}}
{{- define "pontoon.addresses" -}}
{{- $root := first . }}
{{- $port := last . }}
{{- range $number := until (int $root.Values.replicas) }}
{{- $address := printf "%s-%d.%s:%d" (include "pontoon.name" $root) $number (include "pontoon.domain" $root) $port }}
{{- if gt (len $address) 128 }}{{ fail (printf "%s has more than 128 characters: choose a shorter release name or namespace" $address) }}{{ end }}
{{- if $number }},{{ end }}{{ $address }}
{{- end }}
{{- end }}

{{/* Fails if `replicas` drops a pod that is still a member. The pod of a removed server isn't ready. */}}
{{- define "pontoon.checkScaleDown" -}}
{{- $name := include "pontoon.name" . }}
{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- range $number := untilStep (int .Values.replicas) (int $before) 1 }}
{{- $pod := printf "%s-%d" $name $number }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "%s is still a member: keep replicas=%d, or run `pontoon remove` for it and wait until it isn't ready" $pod (int $before)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "pontoon.secretName" -}}
{{ .Values.existingSecret | default (include "pontoon.name" .) }}
{{- end }}

{{- define "pontoon.labels" -}}
app.kubernetes.io/name: pontoon
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "pontoon.serverLabels" -}}
{{ include "pontoon.labels" . }}
app.kubernetes.io/component: server
{{- end }}

{{/* The fields that all pods have. */}}
{{- define "pontoon.pod" -}}
automountServiceAccountToken: false
{{- /* Variables for the services could have the names of settings. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "pontoon.securityContext" -}}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The fields that all containers of Pontoon have. The list `env` comes last, so you can continue it. */}}
{{- define "pontoon.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "pontoon.securityContext" . }}
env:
  - name: PONTOON_SERVERS
    valueFrom:
      configMapKeyRef: { name: {{ include "pontoon.name" . }}, key: servers }
  - { name: PONTOON_PASSWORD_FILE, value: /secrets/password }
{{- end }}

{{/* The volume for /secrets. Takes a list: the context, and whether the pod is a server. Clients get no keys of servers. */}}
{{- define "pontoon.secretsVolume" -}}
{{- $root := first . -}}
{{- $isServer := last . -}}
name: secrets
projected:
  defaultMode: 288 # 0440
  sources:
    - secret:
        name: {{ include "pontoon.secretName" $root }}
        items:
          - { key: password, path: password }
          {{- if $isServer }}
          - { key: secret, path: secret }
          {{- end }}
    {{- with $root.Values.tls.existingSecret }}
    - secret:
        name: {{ . }}
        items:
          - { key: ca.crt, path: ca.crt }
          {{- if $isServer }}
          - { key: tls.crt, path: tls.crt }
          - { key: tls.key, path: tls.key }
          {{- end }}
    {{- end }}
{{- end }}
