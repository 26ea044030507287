{{- if (.Values.autoscaling).enabled -}}
{{- $name := include "coracle.name" . -}}
# Leads KEDA to a ready pod. The clients' Service may be public, so it does not get this port.
apiVersion: v1
kind: Service
metadata: {{- include "coracle.metadata" (list . (print $name "-scale")) | nindent 2 }}
spec:
  selector: {{- include "coracle.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 7600, targetPort: http}
---
# Runs as many pods as the cluster wants. It has no fallback: without an answer, the size stays.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- include "coracle.metadata" (list . $name) | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ quote $name }}}
  # The bounds belong to `coracle scale`: above its maximum, an HPA removes pods whatever they hold.
  minReplicaCount: 1
  maxReplicaCount: 1000
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # Within its tolerance, an HPA asks for the pods that exist, which is one too few while a
        # pod is being replaced. The window outlasts that, and is well below the five minutes for
        # which the cluster allows a late removal. The guard covers a longer absence.
        {{- range $direction, $window := dict "scaleDown" 60 "scaleUp" 0 }}
        {{ $direction }}:
          stabilizationWindowSeconds: {{ $window }}
          policies: [{type: Pods, value: 1000, periodSeconds: 15}]
          {{- if semverCompare ">=1.35.0-0" $.Capabilities.KubeVersion.Version }}
          tolerance: "0"
          {{- end }}
        {{- end }}
  triggers:
    - type: metrics-api
      metricType: AverageValue
      metadata:
        # Without the default there is no answer until a size is set, and this object is not ready.
        url: http://{{ $name }}-scale.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7600/scale?default={{ include "coracle.replicas" . }}
        valueLocation: wanted
        targetValue: "1"
{{- end }}
