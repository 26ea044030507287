{{- if and (.Values.autoscaling).enabled .Values.autoscaling.guard -}}
{{- $name := include "coracle.name" . -}}
{{- $policy := print $name "." .Release.Namespace ".replicas" -}}
# Lets only the autoscaler remove pods, because only it knows that their nodes are empty.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ quote $name }}]
  validations:
    # The subresource omits a count of 0.
    - expression: >-
        object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) ||
        request.userInfo.username in {{ toJson .Values.autoscaling.users }}
      reason: Forbidden
      message: >-
        only the autoscaler may lower the replicas of {{ $name }}, because the other pods may hold
        data. Run `coracle scale to N`, or first upgrade with autoscaling.enabled=false
    # Within its tolerance, an HPA asks for the number of pods that exist. While one cannot be
    # created, that would remove the last. Any lower number is at least the wanted one.
    - expression: >-
        object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) ||
        object.spec.?replicas.orValue(0) < oldObject.?status.?replicas.orValue(0)
      reason: Forbidden
      message: >-
        {{ $name }} lacks pods, so the autoscaler may not have followed the cluster, and the last
        pod may hold data. `kubectl describe statefulset {{ $name }}` says why one is missing
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- end }}
