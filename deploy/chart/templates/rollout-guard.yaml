{{- if include "coracle.guardsRollouts" . -}}
{{- $policy := print (include "coracle.name" .) "." .Release.Namespace ".rollout" -}}
# Lets the StatefulSet stop a ready pod only while all pods are ready. Evictions and deletions by
# hand are not its concern.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  # The policy runs once for each pod. The StatefulSet's status would not do: once no policy has a
  # kind as its parameter, the API server stops updating its copies for good, except of those that
  # it needs itself. See https://github.com/kubernetes/kubernetes/issues/130887.
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {{- include "coracle.selector" . | nindent 8 }}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]
  matchConditions:
    - name: by-the-statefulset
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    - name: of-a-ready-pod
      expression: oldObject.status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True')
  validations:
    - expression: >-
        !has(params.metadata.deletionTimestamp) &&
        params.?status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True')
      reason: Forbidden
      messageExpression: >-
        oldObject.metadata.name + ' keeps running until ' + params.metadata.name +
        ' is ready. Run `coracle doctor` to see what is wrong'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
spec:
  policyName: {{ $policy }}
  paramRef:
    namespace: {{ quote .Release.Namespace }}
    selector:
      matchLabels: {{- include "coracle.selector" . | nindent 8 }}
    parameterNotFoundAction: Allow
  validationActions: [Deny]
{{- end }}
