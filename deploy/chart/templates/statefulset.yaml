{{- include "coracle.checkValues" . -}}
{{- include "coracle.checkCluster" . -}}
{{- $pod := include "coracle.nodePod" . | fromYaml -}}
{{- $_ := set $pod.metadata.annotations "checksum/pod" (include "coracle.podChecksum" .) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "coracle.metadata" (list . (include "coracle.name" .)) | nindent 2 }}
  annotations:
    checksum/persistence: {{ include "coracle.persistenceChecksum" . | quote }}
    {{- if include "coracle.guardsRollouts" . }}
    coracle/rollout-guard: "true"
    {{- end }}
spec:
  replicas: {{ include "coracle.replicas" . }}
  {{- if eq (.Values.persistence.whenScaled | default "") "Delete" }}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  {{- end }}
  serviceName: {{ include "coracle.headless" . }}
  # With OrderedReady, a first pod that cannot start would keep the others from being created.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy.type }}
  selector:
    matchLabels: {{- include "coracle.selector" . | nindent 6 }}
  template: {{- toYaml $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
