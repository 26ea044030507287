{{- $name := include "coracle.name" . -}}
{{- with .Values.monitoring -}}
{{- if .enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "coracle.metadata" (list $ $name .labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "coracle.selector" $ | nindent 6 }}
  podMetricsEndpoints:
    # The port answers plain HTTP without a credential, also when the node has TLS.
    - port: http
      path: /metrics
      interval: {{ .interval }}
      {{- with .tokenSecret }}
      scheme: https
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      tlsConfig:
        serverName: node.coracle.internal
        ca:
          secret: {name: {{ quote . }}, key: trust.pem}
      {{- end }}
      relabelings:
        # The default is the pod's address, with which each restart would begin new series.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- if .rules }}
{{- /* The files are read, not rendered: their braces belong to Prometheus. */}}
{{- $installed := "file:///usr/share/doc/coracle/runbooks.md" }}
{{- $records := $.Files.Get "monitoring/rules.yml" | fromYaml }}
{{- $alerts := $.Files.Get "monitoring/alerts.yml" | replace $installed (.runbookUrl | default $installed) | fromYaml }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "coracle.metadata" (list $ $name .labels) | nindent 2 }}
spec:
  groups: {{- concat $records.groups $alerts.groups | toYaml | nindent 4 }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "coracle.metadata" (list $ (print $name "-dashboard") .dashboardLabels .labels) | nindent 2 }}
data:
  coracle.json: {{ $.Files.Get "monitoring/dashboard.json" | toJson }}
{{- end }}
{{- end }}
{{- end }}
