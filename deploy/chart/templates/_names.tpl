{{/* Names and labels that several objects share. */}}

{{- define "coracle.name" -}}
{{- $suffix := ternary "" "-coracle" (contains "coracle" .Release.Name) -}}
{{- .Values.fullnameOverride | default (print .Release.Name $suffix) -}}
{{- end -}}

{{- define "coracle.headless" -}}
{{ include "coracle.name" . }}-headless
{{- end -}}

{{/* A CronJob's name has at most 52 characters. */}}
{{- define "coracle.restoreName" -}}
{{ include "coracle.name" . | trunc 44 }}-restore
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

{{/* The number of pods that run. Pods count too, because the StatefulSet is absent while volumes grow. */}}
{{- define "coracle.liveReplicas" -}}
{{- $name := include "coracle.name" . -}}
{{- $count := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
  {{- if and (regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) -}}
    {{- $count = regexFind "[0-9]+$" .metadata.name | atoi | add1 | max $count | int -}}
  {{- end -}}
{{- end -}}
{{- $count -}}
{{- end -}}

{{/* An autoscaled release keeps its number of pods: a manifest without one would reset it to 1. */}}
{{- define "coracle.replicas" -}}
{{- $live := 0 -}}
{{- if (.Values.autoscaling).enabled }}{{ $live = include "coracle.liveReplicas" . | atoi }}{{ end -}}
{{- $live | default (int .Values.replicas) -}}
{{- end -}}

{{/* Covers the values that a StatefulSet cannot change. */}}
{{- define "coracle.persistenceChecksum" -}}
{{ omit .Values.persistence "whenScaled" | toJson | sha256sum }}
{{- end -}}
