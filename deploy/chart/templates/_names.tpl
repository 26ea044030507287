{{/* Names and labels that several objects share. */}}

{{- define "coracle.name" -}}
{{- $suffix := ternary "" "-coracle" (contains "coracle" .Release.Name) -}}
{{- .Values.fullnameOverride | default (print .Release.Name $suffix) -}}
{{- end -}}

{{- define "coracle.headless" -}}
{{ include "coracle.name" . }}-headless
{{- end -}}

{{/* The domain of the pods' names. */}}
{{- define "coracle.domain" -}}
{{ include "coracle.headless" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "coracle.serviceAccount" -}}
{{- $usual := ternary (include "coracle.name" .) "default" .Values.serviceAccount.create -}}
{{- .Values.serviceAccount.name | default $usual -}}
{{- end -}}

{{- define "coracle.selector" -}}
app.kubernetes.io/name: coracle
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "coracle.labels" -}}
{{ include "coracle.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print "coracle-" .Chart.Version | replace "+" "_" | trunc 63 | quote }}
{{- end -}}

{{/* An object's metadata. Takes the context, the object's name and any number of label maps. */}}
{{- define "coracle.metadata" -}}
{{- $root := first . -}}
{{- $labels := include "coracle.labels" $root | fromYaml -}}
{{- range slice . 2 }}{{ $labels = merge $labels (. | default dict) }}{{ end -}}
name: {{ index . 1 | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels: {{- toYaml $labels | nindent 2 }}
{{- end -}}

{{/* The names that clients dial, as arguments of `coracle cert new`. */}}
{{- define "coracle.hosts" -}}
{{- $service := print (include "coracle.name" .) "." .Release.Namespace ".svc" -}}
{{ $service }} {{ $service }}.{{ .Values.clusterDomain }} '*.{{ include "coracle.domain" . }}'
{{- end -}}
