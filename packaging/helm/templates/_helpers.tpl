{{/* The name of the cluster and of its objects. A CronJob's name, with its suffix, has 52 characters at most. */}}
{{- define "pontoon.name" -}}
{{- $name := ternary .Release.Name (printf "%s-pontoon" .Release.Name) (contains "pontoon" .Release.Name) -}}
{{- if gt (len $name) 44 }}{{ fail (printf "%s has more than 44 characters: choose a shorter release name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The DNS domain of the server pods. */}}
{{- define "pontoon.domain" -}}
{{ include "pontoon.name" . }}-servers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The first slots of all shards, as a JSON array of strings. Sorted in descending order, which splits require. */}}
{{- define "pontoon.shards" -}}
{{- $padded := list "00000" }}
{{- range .Values.shards }}{{ $padded = append $padded (printf "%05d" (int .)) }}{{ end }}
{{- $shards := list }}
{{- range sortAlpha $padded }}{{ $shards = prepend $shards (toString (atoi .)) }}{{ end }}
{{- toJson $shards }}
{{- end }}

{{/* The name of a shard's StatefulSet. Takes a list: the context, and the shard. */}}
{{- define "pontoon.shardName" -}}
{{ include "pontoon.name" (first .) }}{{ if ne (last .) "0" }}-s{{ last . }}{{ end }}
{{- end }}

{{/* The addresses of the servers of some shards. Takes a list: the context, a list of shards, and a port. */}}
{{- define "pontoon.addresses" -}}
{{- $root := first . }}
{{- $port := last . }}
{{- $addresses := list }}
{{- range $shard := index . 1 }}
{{- range $number := until (int $root.Values.replicas) }}
{{- $address := printf "%s-%d.%s:%d" (include "pontoon.shardName" (list $root $shard)) $number (include "pontoon.domain" $root) $port }}
{{- if gt (len $address) 128 }}{{ fail (printf "%s has more than 128 characters: choose a shorter release name or namespace" $address) }}{{ end }}
{{- $addresses = append $addresses $address }}
{{- end }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{/* Fails if `shards` drops a shard, or `replicas` a pod that is still a member. The pod of a removed server isn't ready. */}}
{{- define "pontoon.checkScaleDown" -}}
{{- range lookup "apps/v1" "StatefulSet" .Release.Namespace "" | dig "items" list }}
{{- $shard := dig "metadata" "labels" "pontoon/shard" "" . }}
{{- if and $shard (eq .metadata.name (include "pontoon.shardName" (list $ $shard))) }}
{{- $name := .metadata.name }}
{{- $before := int .spec.replicas }}
{{- if not (has $shard (include "pontoon.shards" $ | fromJsonArray)) }}
{{- fail (printf "shards can't be merged: keep %s in `shards`. If it was never split off, delete the StatefulSet %s first" $shard $name) }}
{{- end }}
{{- range $number := untilStep (int $.Values.replicas) $before 1 }}
{{- $pod := printf "%s-%d" $name $number }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "%s is still a member: keep replicas=%d, or run `pontoon remove-server` for it and wait until it isn't ready" $pod $before) }}
{{- end }}
{{- end }}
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

{{/* The labels of a shard's servers. Takes a list: the context, and the shard. */}}
{{- define "pontoon.shardLabels" -}}
{{ include "pontoon.serverLabels" (first .) }}
pontoon/shard: {{ last . | quote }}
{{- end }}

{{/* Fields shared by all pods. */}}
{{- define "pontoon.pod" -}}
automountServiceAccountToken: false
{{- /* Service link variables could collide with PONTOON_* settings. */}}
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

{{/* Fields shared by all Pontoon containers. `env` comes last, so that you can append to it. */}}
{{- define "pontoon.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{ include "pontoon.securityContext" . }}
env:
  - name: PONTOON_SERVERS
    valueFrom:
      configMapKeyRef: { name: {{ include "pontoon.name" . }}, key: servers }
  - { name: PONTOON_PASSWORD_FILE, value: /secrets/password }
  {{- if .Values.tls.existingSecret }}
  - { name: PONTOON_CA_CERT_FILE, value: /secrets/ca.crt }
  {{- end }}
  {{- if .Values.tls.clientSecret }}
  - { name: PONTOON_CERT_FILE, value: /secrets/client.crt }
  - { name: PONTOON_KEY_FILE, value: /secrets/client.key }
  {{- end }}
{{- end }}

{{/*
The sources of /secrets/ca.crt, which verifies servers, and of /secrets/client-ca.crt, which verifies clients.
Without a bundle, each comes from the Secret of the certificate that it verifies, so that the two can change their CA in any order.
*/}}
{{- define "pontoon.trust" -}}
{{- $tls := .Values.tls }}
{{- if $tls.caBundle }}
- configMap:
    name: {{ $tls.caBundle }}
    items: [{ key: ca.crt, path: ca.crt }, { key: ca.crt, path: client-ca.crt }]
{{- else }}
- secret: { name: {{ $tls.existingSecret }}, items: [{ key: ca.crt, path: ca.crt }] }
{{- with $tls.clientSecret }}
{{- $found := lookup "v1" "Secret" $.Release.Namespace . }}
{{- $lacksCa := and $found (not (dig "data" "ca.crt" "" $found)) }}
- secret: { name: {{ if $lacksCa }}{{ $tls.existingSecret }}{{ else }}{{ . }}{{ end }}, items: [{ key: ca.crt, path: client-ca.crt }] }
{{- end }}
{{- end }}
{{- end }}

{{/* The volume for /secrets. Takes a list: the context, and whether the pod is a server. Only servers get the cluster secret and TLS key. */}}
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
    {{- include "pontoon.trust" $root | trim | nindent 4 }}
    {{- if $isServer }}
    - secret:
        name: {{ . }}
        items:
          - { key: tls.crt, path: tls.crt }
          - { key: tls.key, path: tls.key }
    {{- end }}
    {{- end }}
    {{- with $root.Values.tls.clientSecret }}
    - secret:
        name: {{ . }}
        items:
          - { key: tls.crt, path: client.crt }
          - { key: tls.key, path: client.key }
    {{- end }}
{{- end }}

{{/* A job that runs `pontoon` commands in order. Takes a list: the context, the component, and the steps, each with a name and args. */}}
{{- define "pontoon.job" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
{{- $steps := last . -}}
{{- with $root -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* Jobs are immutable, so the name changes with the values. */}}
  name: {{ include "pontoon.name" . }}-{{ $component }}-{{ list .Values .Chart.Version .Chart.AppVersion | toJson | sha256sum | trunc 8 }}
  labels:
    {{- include "pontoon.labels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  backoffLimit: 1000
  template:
    metadata:
      labels:
        {{- include "pontoon.labels" . | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
    spec:
      {{- include "pontoon.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      {{- range $field, $some := dict "initContainers" (initial $steps) "containers" (list (last $steps)) }}
      {{ $field }}:
        {{- range $some }}
        - name: {{ .name }}
          args: {{ toJson .args }}
          {{- include "pontoon.container" $root | nindent 10 }}
          volumeMounts:
            - { name: secrets, mountPath: /secrets, readOnly: true }
        {{- end }}
      {{- end }}
      volumes:
        - {{- include "pontoon.secretsVolume" (list . false) | nindent 10 }}
{{- end }}
{{- end }}
