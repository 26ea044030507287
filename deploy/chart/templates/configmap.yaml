{{- $name := include "coracle.name" . -}}
{{- $seeds := list -}}
{{- range until (min .Values.replicas 3 | max 1 | int) -}}
{{- $seeds = append $seeds (printf "%s-%d.%s:7500" $name . (include "coracle.domain" $)) -}}
{{- end -}}
# The settings that matter only when a node starts. Changing them restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "coracle.metadata" (list . (print $name "-cluster")) | nindent 2 }}
data:
  CORACLE__CLUSTER__JOIN: {{ concat $seeds (.Values.seeds | default list) | join "," | quote }}
  CORACLE__CLUSTER__BOOTSTRAP_EXPECT: {{ ternary (len $seeds) 0 .Values.bootstrap | quote }}
