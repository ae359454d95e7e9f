{{- if .Values.shards }}
{{- $steps := list (dict "name" "strict" "args" (list "config" "cluster-mode" "strict" "--timeout" "1m")) }}
{{- with .Values.pins }}
{{- $steps = prepend $steps (dict "name" "pin" "args" (list "pin" (join "," .) "--timeout" "1m")) }}
{{- end }}
{{- $split := ternary (list "split" "--accept-reordering") (list "split") (default false .Values.acceptReordering) }}
{{- if .Values.spread }}
{{- $split = append $split "--spread" }}
{{- end }}
{{- range include "pontoon.shards" . | fromJsonArray | initial }}
{{- $steps = append $steps (dict "name" (printf "split-%s" .) "args" (concat $split (list "--at" .))) }}
{{- end }}
{{- $steps = append $steps (dict "name" "wait" "args" (list "wait" "--timeout" "10m")) }}
# Splits off the shards that don't exist yet. A step fails until its servers have joined, and is then retried.
{{ include "pontoon.job" (list . "split" $steps) }}
{{- end }}
