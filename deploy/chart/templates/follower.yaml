{{- with .Values.standby -}}
{{- if .follow -}}
{{- if $.Values.bootstrap -}}
{{- fail "standby.follow needs bootstrap=false: create the cluster with coracle init --standby-of" -}}
{{- end -}}
{{- $args := concat (list "standby" "follow" .follow) (.flags | default list) -}}
# Fills a standby from its primary's backup.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "coracle.metadata" (list $ (print (include "coracle.name" $) "-follower")) | nindent 2 }}
spec:
  replicas: 1
  # Two followers would take the work from each other.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: coracle-follower
      app.kubernetes.io/instance: {{ quote $.Release.Name }}
  template: {{- include "coracle.commandPod" (list $ "follower" "Always" $args .resources) | nindent 4 }}
{{- end }}
{{- end }}
