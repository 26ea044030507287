{{- if (.Values.standby).follow -}}
{{- $values := .Values -}}
{{- $name := include "coracle.name" . -}}
{{- $selector := dict "app.kubernetes.io/name" "coracle-follower" "app.kubernetes.io/instance" .Release.Name -}}
{{- if $values.bootstrap -}}
{{- fail "standby.follow needs bootstrap=false: create the cluster with coracle init --standby-of" -}}
{{- end -}}
# Fills a standby from its primary's backup. Its pod has another name label than the nodes, so that
# the Services and the disruption budget do not count it.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "coracle.metadata" (list . (print $name "-follower")) | nindent 2 }}
spec:
  replicas: 1
  # Two followers would take the work from each other.
  strategy:
    type: Recreate
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (deepCopy $selector) ($values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations: {{- $values.podAnnotations | default dict | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "coracle.serviceAccount" . | quote }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- include "coracle.podSecurityContext" . | nindent 8 }}
      {{- range $field, $value := pick $values "nodeSelector" "tolerations" "priorityClassName" "imagePullSecrets" }}
      {{- if $value }}
      {{ $field }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
      containers:
        - name: follower
          image: {{ include "coracle.image" . | quote }}
          imagePullPolicy: {{ $values.image.pullPolicy }}
          args: {{ concat (list "standby" "follow" $values.standby.follow) ($values.standby.flags | default list) | toJson }}
          envFrom: {{ $values.extraEnvFrom | default list | toJson }}
          env:
            - name: CORACLE_ENDPOINTS
              value: "{{ $name }}.{{ .Release.Namespace }}.svc:{{ int $values.service.port }}"
            {{- if $values.credentials }}
            - name: CORACLE_CREDENTIALS
              value: {{ include "coracle.credentialsPath" . }}
            {{- end }}
            {{- with $values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- $values.standby.resources | default dict | toYaml | nindent 12 }}
          securityContext: {{- $values.securityContext | default dict | toYaml | nindent 12 }}
          {{- if or $values.credentials $values.extraVolumeMounts }}
          volumeMounts:
            {{- if $values.credentials }}
            - {name: credentials, mountPath: /etc/coracle/credentials, readOnly: true}
            {{- end }}
            {{- with $values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- end }}
      {{- if or $values.credentials $values.extraVolumes }}
      volumes:
        {{- if $values.credentials }}{{ include "coracle.credentials" . | nindent 8 }}{{ end }}
        {{- with $values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
{{- end }}
