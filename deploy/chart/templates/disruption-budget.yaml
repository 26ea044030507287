apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "coracle.metadata" (list . (include "coracle.name" .)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "coracle.selector" . | nindent 6 }}
