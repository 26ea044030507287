{{- if include "coracle.guardsRollouts" . -}}
{{- $name := include "coracle.name" . -}}
{{- $policy := print $name "." .Release.Namespace ".rollout" -}}
# Lets a rollout stop a working pod only while all pods are ready.
#
# Both objects outlive the release, and an annotation of the StatefulSet turns them on. Once the API
# server has lost its last policy with this paramKind, it gives later ones stale parameters until it
# restarts: https://github.com/kubernetes/kubernetes/issues/130887.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  failurePolicy: Fail
  # The pods would not do: the controller deletes the next one before its new one is among them.
  paramKind: {apiVersion: apps/v1, kind: StatefulSet}
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {{- include "coracle.selector" . | nindent 8 }}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]
  matchConditions:
    - name: by-the-controller
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
    - name: of-a-guarded-set
      expression: >-
        params.metadata.?annotations['coracle/rollout-guard'].hasValue() &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(it, it.uid == params.metadata.uid)
    - name: not-to-scale-in
      expression: int(oldObject.metadata.name.substring({{ len $name | add1 }})) < params.spec.replicas
    # An unready pod may vote too. But it must not keep a rollout from correcting an earlier one.
    - name: while-it-may-vote
      expression: >-
        oldObject.status.?conditions.orValue([]).exists(it, it.type == 'Ready' && it.status == 'True') ||
        oldObject.status.?containerStatuses.orValue([]).exists(it, it.?state.?running.hasValue()) &&
        oldObject.metadata.labels['controller-revision-hash'] == params.status.?currentRevision.orValue('')
  validations:
    - expression: >-
        [params.spec.replicas, params.status.replicas].all(it, it <= params.status.?readyReplicas.orValue(0))
      reason: Forbidden
      message: >-
        the rollout waits until all pods are ready, and `coracle doctor` says what is wrong. If it is
        the remedy, upgrade with updateStrategy.type=OnDelete, and delete the unready pod
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{- include "coracle.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: "Prune=false,Delete=false"}
spec:
  policyName: {{ $policy }}
  paramRef: {name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}
