{{- with .Values.restore -}}
{{- if .from -}}
{{- if not .flags -}}
{{- fail "restore.flags must say what to restore, such as [--all, --with-grants]: see coracle restore --help" -}}
{{- end -}}
# The template of a Job, for `kubectl create job --from`. It never runs by itself. A Job in the
# release would restore again after a rollback, or when Argo CD finds it missing.
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "coracle.metadata" (list $ (include "coracle.restoreName" $)) | nindent 2 }}
spec:
  suspend: true
  # The 31st of February, in case somebody resumes it.
  schedule: "0 0 31 2 *"
  jobTemplate:
    spec:
      # Most failures are refusals, which the operator must read.
      backoffLimit: 0
      template: {{- include "coracle.commandPod" (list $ "restore" "Never" (concat (list "restore" .from) .flags) .resources) | nindent 8 }}
{{- end }}
{{- end }}
