{{/*
What all pods share. Takes the context, and a pod with one container, whose lists come first in
the result.
*/}}
{{- define "coracle.pod" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $own := last . | fromYaml -}}
{{- $container := first $own.spec.containers -}}
{{- $mounts := $container.volumeMounts | default list -}}
{{- $volumes := $own.spec.volumes | default list -}}
{{- $annotations := deepCopy ($values.podAnnotations | default dict) -}}
{{- if $values.credentials -}}
  {{- /* A whole directory, because a subPath never sees a renewal. */ -}}
  {{- $mounts = append $mounts (dict "name" "credentials" "mountPath" "/etc/coracle/credentials" "readOnly" true) -}}
  {{- $volumes = concat $volumes (include "coracle.credentials" $root | fromYamlArray) -}}
{{- end -}}
{{- /* The root is read-only, and commands that read a backup need temporary files. */ -}}
{{- $hasTmp := false -}}
{{- range $values.extraVolumeMounts }}{{ if eq (clean .mountPath) "/tmp" }}{{ $hasTmp = true }}{{ end }}{{ end -}}
{{- if not $hasTmp -}}
  {{- $mounts = append $mounts (dict "name" "coracle-tmp" "mountPath" "/tmp") -}}
  {{- $volumes = append $volumes (dict "name" "coracle-tmp" "emptyDir" dict) -}}
  {{- /* Otherwise the Cluster Autoscaler would never remove the pod's machine. */ -}}
  {{- $key := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" -}}
  {{- $_ := set $annotations $key (list (get $annotations $key) "coracle-tmp" | compact | join ",") -}}
{{- end -}}
metadata:
  labels: {{ merge $own.metadata.labels ($values.podLabels | default dict) | toJson }}
  annotations: {{ toJson $annotations }}
spec:
  {{- omit $own.spec "containers" "volumes" | toYaml | nindent 2 }}
  {{- range $field, $value := pick $values "nodeSelector" "tolerations" "priorityClassName" "imagePullSecrets" }}
  {{- if $value }}
  {{ $field }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  serviceAccountName: {{ include "coracle.serviceAccount" $root | quote }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- include "coracle.podSecurityContext" $root | nindent 4 }}
  containers:
    - image: {{ include "coracle.image" $root | quote }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      {{- omit $container "env" "envFrom" "volumeMounts" | toYaml | nindent 6 }}
      {{- with concat ($container.envFrom | default list) ($values.extraEnvFrom | default list) }}
      envFrom: {{ toJson . }}
      {{- end }}
      env: {{ concat $container.env ($values.extraEnv | default list) | toJson }}
      # A program that fails says why in `kubectl describe pod`.
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext: {{ $values.securityContext | default dict | toJson }}
      volumeMounts: {{ concat $mounts ($values.extraVolumeMounts | default list) | toJson }}
  volumes: {{ concat $volumes ($values.extraVolumes | default list) | toJson }}
{{- end -}}

{{/*
A node's pod. Settings are variables rather than a file, so that they belong to a revision: a pod
that restarts during a rollout keeps its old ones.
*/}}
{{- define "coracle.nodePod" -}}
{{ include "coracle.pod" (list . (include "coracle.nodeFields" .)) }}
{{- end -}}

{{- define "coracle.nodeFields" -}}
{{- $values := .Values -}}
metadata:
  labels: {{- include "coracle.selector" . | nindent 4 }}
spec:
  terminationGracePeriodSeconds: {{ add $values.stopDelaySeconds 20 }}
  {{- include "coracle.spreading" . | nindent 2 }}
  containers:
    - name: coracle
      args: [server]
      envFrom:
        - configMapRef:
            name: {{ include "coracle.name" . }}-cluster
      env: {{- include "coracle.env" . | nindent 8 }}
      ports:
        - {name: grpc, containerPort: 7400}
        - {name: peer, containerPort: 7500}
        - {name: http, containerPort: 7600}
      # Fails for a whole minute before a restart. It passes during log replay, so no startup probe.
      livenessProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 7
      # Rollouts and evictions wait for this. Without `strict`, it would pass after 30 s regardless.
      readinessProbe:
        httpGet: {path: "/readyz?strict", port: http}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 3
      resources: {{ $values.resources | default dict | toJson }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/coracle}
  {{- with ($values.encryption).secret }}
        - {name: storage-keys, mountPath: /etc/coracle/storage-keys, readOnly: true}
  volumes:
    - {name: storage-keys, secret: {secretName: {{ quote . }}, defaultMode: 288}}
  {{- end }}
{{- end -}}

{{/*
The pod of a command. Takes the context, a name, a restart policy, the arguments and the resources.
Its name label differs from the nodes', so that the Services and the disruption budget ignore it.
*/}}
{{- define "coracle.commandPod" -}}
{{ include "coracle.pod" (list (first .) (include "coracle.commandFields" .)) | fromYaml | toYaml }}
{{- end -}}

{{- define "coracle.commandFields" -}}
{{- $root := first . -}}
metadata:
  labels:
    app.kubernetes.io/name: coracle-{{ index . 1 }}
    app.kubernetes.io/instance: {{ quote $root.Release.Name }}
spec:
  restartPolicy: {{ index . 2 }}
  containers:
    - name: {{ index . 1 }}
      args: {{ index . 3 | toJson }}
      resources: {{ index . 4 | default dict | toJson }}
      env:
        - name: CORACLE_ENDPOINTS
          value: "{{ include "coracle.name" $root }}.{{ $root.Release.Namespace }}.svc:{{ int $root.Values.service.port }}"
        {{- if $root.Values.credentials }}
        - name: CORACLE_CREDENTIALS
          value: {{ include "coracle.credentialsPath" $root }}
        {{- end }}
        {{- include "coracle.commandRegion" $root | nindent 8 }}
{{- end -}}

{{/* Tells commands where they run. They handle a ring's files only in that ring's regions. */}}
{{- define "coracle.commandRegion" -}}
{{- $region := .Values.region -}}
{{- range .Values.extraEnv }}{{ if eq .name "CORACLE_REGION" }}{{ $region = "" }}{{ end }}{{ end -}}
{{- with $region -}}
- {name: CORACLE_REGION, value: {{ quote . }}}
{{- end -}}
{{- end -}}

{{- define "coracle.image" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
{{ print $image.repository "@" $image.digest }}
{{- else -}}
{{ print $image.repository ":" ($image.tag | default .Chart.AppVersion) }}
{{- end -}}
{{- end -}}

{{- define "coracle.credentialsPath" -}}
{{ print "/etc/coracle/credentials" (ternary "/node.pem" "" (eq .Values.credentialsFormat "pem")) }}
{{- end -}}

{{/* OpenShift assigns the ids itself, and refuses a pod that asks for those of the image. */}}
{{- define "coracle.podSecurityContext" -}}
{{- $context := deepCopy (.Values.podSecurityContext | default dict) -}}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
  {{- range list "runAsUser" "runAsGroup" "fsGroup" -}}
    {{- if eq (get $context . | int) 10001 }}{{ $_ := unset $context . }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* Differs between two pods if a rollout would replace one by the other. */}}
{{- define "coracle.podChecksum" -}}
{{ include "coracle.nodePod" . | fromYaml | toJson | sha256sum }}
{{- end -}}

{{- define "coracle.env" -}}
{{- $values := .Values -}}
{{- $host := print "$(POD_NAME)." (include "coracle.domain" .) -}}
{{- $any := ternary "[::]" "0.0.0.0" $values.ipv6 -}}
{{- $hasZone := false -}}
{{- range $values.extraEnv }}{{ if eq .name "CORACLE__NODE__ZONE" }}{{ $hasZone = true }}{{ end }}{{ end -}}
- name: POD_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
{{- if not $hasZone }}
- name: CORACLE__NODE__ZONE
  valueFrom:
    fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
{{- end }}
# Empty before Kubernetes 1.28, and then the node has no slot.
- name: CORACLE__NODE__SLOT
  valueFrom:
    fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
{{- with $values.region }}
- {name: CORACLE__NODE__REGION, value: {{ quote . }}}
{{- end }}
{{- with $values.roundTrip }}
- {name: CORACLE__RAFT__ROUND_TRIP, value: {{ quote . }}}
{{- end }}
{{- with $values.voterRoundTrip }}
{{- if gt (trimSuffix "ms" . | atoi) (trimSuffix "ms" ($values.roundTrip | default "0ms") | atoi) }}
{{- fail (printf "voterRoundTrip is more than roundTrip. Set roundTrip to at least %s" .) }}
{{- end }}
- {name: CORACLE__RAFT__VOTER_ROUND_TRIP, value: {{ quote . }}}
{{- end }}
- {name: CORACLE__NODE__DATA_DIR, value: /var/lib/coracle}
- {name: CORACLE__NODE__STOP_DELAY, value: "{{ int $values.stopDelaySeconds }}s"}
{{- with (($values.resources).requests).cpu }}
{{- $cpu := toString . }}
{{- $millicores := mulf (trimSuffix "m" $cpu) (ternary 1 1000 (hasSuffix "m" $cpu)) }}
- {name: CORACLE__NODE__CPU_MILLICORES, value: "{{ ceil $millicores | int64 }}"}
{{- end }}
- {name: CORACLE__LISTEN__CLIENT, value: "{{ $any }}:7400"}
- {name: CORACLE__LISTEN__PEER, value: "{{ $any }}:7500"}
- {name: CORACLE__LISTEN__HTTP, value: "{{ $any }}:7600"}
- {name: CORACLE__LISTEN__ADVERTISE_CLIENT, value: "{{ $host }}:7400"}
- {name: CORACLE__LISTEN__ADVERTISE_PEER, value: "{{ $host }}:7500"}
- {name: CORACLE__LISTEN__INSECURE, value: "{{ $values.insecure }}"}
{{- $path := include "coracle.credentialsPath" . }}
{{- if $values.credentials }}
- {name: CORACLE__TLS__CREDENTIALS, value: {{ $path }}}
{{- end }}
{{- if ($values.encryption).secret }}
{{- if (($values.config).storage).keys }}{{ fail "config.storage.keys is set by the chart. Use the value encryption.keys" }}{{ end }}
- name: CORACLE__STORAGE__KEYS
  value: /etc/coracle/storage-keys/{{ join ",/etc/coracle/storage-keys/" $values.encryption.keys }}
{{- end }}
{{- range $section, $settings := $values.config }}
{{- range $key, $value := $settings }}
- name: {{ printf "CORACLE__%s__%s" $section $key | upper }}
  {{- if kindIs "slice" $value }}
  value: {{ join "," $value | quote }}
  {{- else if kindIs "float64" $value }}
  value: {{ int64 $value | quote }}
  {{- else }}
  value: {{ $value | quote }}
  {{- end }}
{{- end }}
{{- end }}
# For `kubectl exec POD -- coracle status`.
- {name: CORACLE_ENDPOINTS, value: "127.0.0.1:7400"}
{{- if $values.credentials }}
- {name: CORACLE_CREDENTIALS, value: {{ $path }}}
{{- end }}
{{ include "coracle.commandRegion" . }}
{{- end -}}

{{- define "coracle.credentials" -}}
- name: credentials
  projected:
    # 0440: the files belong to root, and to the pod's fsGroup.
    defaultMode: 288
    sources:
      - secret:
          name: {{ .Values.credentials | quote }}
          items:
            {{- if eq .Values.credentialsFormat "pem" }}
            - {key: node.pem, path: node.pem}
            {{- else }}
            - {key: tls.crt, path: tls.crt}
            - {key: tls.key, path: tls.key}
            {{- with .Values.trustBundle }}
      - configMap:
          name: {{ quote . }}
          items:
            {{- end }}
            - {key: ca.crt, path: ca.crt}
            {{- end }}
{{- end -}}

{{- define "coracle.spreading" -}}
{{- $pods := dict "matchLabels" (include "coracle.selector" . | fromYaml) -}}
{{- $machines := dict "labelSelector" $pods "topologyKey" "kubernetes.io/hostname" -}}
{{- $apart := dict "requiredDuringSchedulingIgnoredDuringExecution" (list $machines) -}}
{{- if eq .Values.antiAffinity "soft" -}}
{{- $term := dict "weight" 100 "podAffinityTerm" $machines -}}
{{- $apart = dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term) -}}
{{- end -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) -}}
{{- $_ := set $affinity "podAntiAffinity" ($affinity.podAntiAffinity | default $apart) -}}
{{- $zones := dict "labelSelector" $pods "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" -}}
affinity: {{ toJson $affinity }}
topologySpreadConstraints: {{ .Values.topologySpreadConstraints | default (list $zones) | toJson }}
{{- end -}}
