{{- if .Values.settings }}
{{- $steps := list }}
{{- range $name, $value := .Values.settings }}
{{- /* Reverse order sets a database's policy before its limit, so that a large cache starts evicting at once. */}}
{{- $text := ternary $value (toJson $value) (kindIs "string" $value) }}
{{- $steps = prepend $steps (dict "name" $name "args" (list "config" $name $text "--timeout" "1m")) }}
{{- end }}
# Applies the cluster settings. Environment variables would only affect a new cluster.
{{ include "pontoon.job" (list . "config" $steps) }}
{{- end }}
