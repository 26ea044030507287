{{- $name := include "coracle.name" . -}}
{{- $seeds := list -}}
{{- range until (min .Values.replicas 3 | max 1 | int) -}}
{{- $seeds = append $seeds (printf "%s-%d.%s:7500" $name . (include "coracle.domain" $)) -}}
{{- end -}}
{{- /* An upgrade keeps the end that the install has set, whatever tool repeats the values. */ -}}
{{- $until := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-cluster") | dig "data" "CORACLE__CLUSTER__BOOTSTRAP_UNTIL" "" -}}
{{- if .Release.IsInstall -}}
{{- $until = now | dateModify "1h" | unixEpoch -}}
{{- end -}}
{{- $bootstraps := and .Values.bootstrap (ne $until "") -}}
# The settings that matter only when a node starts. Changing them restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "coracle.metadata" (list . (print $name "-cluster")) | nindent 2 }}
data:
  CORACLE__CLUSTER__JOIN: {{ concat $seeds (.Values.seeds | default list) | join "," | quote }}
  CORACLE__CLUSTER__BOOTSTRAP_EXPECT: {{ ternary (len $seeds) 0 $bootstraps | quote }}
  {{- if $bootstraps }}
  CORACLE__CLUSTER__BOOTSTRAP_UNTIL: {{ quote $until }}
  {{- end }}
