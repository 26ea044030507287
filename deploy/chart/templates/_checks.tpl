{{/* Refuses what values.schema.json cannot, and says what to do instead. */}}

{{- define "coracle.checkValues" -}}
{{- $values := .Values -}}
{{- $name := include "coracle.name" . -}}
{{- if not $values.image.repository -}}
  {{- fail "image.repository is not set. Copy the image to your registry, and pass --set image.repository=REGISTRY/coracle" -}}
{{- end -}}
{{- if not (or $values.credentials $values.insecure) -}}
  {{- fail (printf "the nodes have no credentials. Run\n  coracle cert new %s\n  kubectl -n %s create secret generic %s-node --from-file=node.pem\nand pass --set credentials=%s-node. Where the whole network is trusted, --set insecure=true does without." (include "coracle.hosts" .) .Release.Namespace $name $name) -}}
{{- end -}}
{{- if and $values.trustBundle (ne $values.credentialsFormat "tls") -}}
  {{- fail "trustBundle needs credentialsFormat=tls: node.pem has its CAs in it" -}}
{{- end -}}
{{- if and $values.seeds $values.bootstrap -}}
  {{- fail "seeds needs bootstrap=false, or each region could form a cluster of its own. Once all pods run, create the cluster with coracle init --regions" -}}
{{- end -}}
{{- $isGuarded := and ($values.autoscaling).enabled $values.autoscaling.guard -}}
{{- if and (eq ($values.persistence.whenScaled | default "") "Delete") (not $isGuarded) -}}
  {{- fail "persistence.whenScaled=Delete needs autoscaling.enabled and autoscaling.guard, or one wrong number of replicas would delete data. Set it to Retain" -}}
{{- end -}}
{{- if and $isGuarded (semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version) -}}
  {{- fail "autoscaling.guard needs Kubernetes 1.30. With autoscaling.guard=false, kubectl scale and helm rollback can remove pods that hold data" -}}
{{- end -}}
{{- if and ($values.autoscaling).enabled (semverCompare "<1.28.0-0" .Capabilities.KubeVersion.Version) -}}
  {{- fail "autoscaling.enabled needs Kubernetes 1.28, which labels each pod with its number. Set replicas instead" -}}
{{- end -}}
{{- /* A pod's revision label is this name and 11 characters, and has at most 63. */ -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
  {{- fail (printf "the name %s must begin with a letter, have no dots and have at most 52 characters. Set fullnameOverride" $name) -}}
{{- end -}}
{{- include "coracle.checkConfig" . -}}
{{- range $own := include "coracle.env" . | fromYamlArray -}}
  {{- range $values.extraEnv -}}
    {{- if eq .name $own.name -}}
      {{- fail (printf "extraEnv sets %s, which the chart sets from other values. Remove it" .name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* A node refuses an unknown setting or a bad value too, but only after its predecessor has stopped. */}}
{{- define "coracle.checkConfig" -}}
{{- $owned := dict
  "cluster.bootstrap_expect" "Use the value bootstrap"
  "cluster.join" "The seeds are the first three pods, and the value seeds"
  "listen.advertise_client" "Pods advertise their DNS names: see the value clusterDomain"
  "listen.advertise_peer" "Pods advertise their DNS names: see the value clusterDomain"
  "listen.client" "Use the values service.port and ipv6"
  "listen.http" "Use the value ipv6"
  "listen.insecure" "Use the value insecure"
  "listen.peer" "Use the value ipv6"
  "node.data_dir" "Use the value persistence"
  "node.cpu_millicores" "Use the value resources.requests.cpu"
  "node.region" "Use the value region"
  "node.slot" "It is the pod's number"
  "node.stop_delay" "Use the value stopDelaySeconds"
  "node.zone" "It comes from the pod's zone label, or from CORACLE__NODE__ZONE in extraEnv"
  "raft.round_trip" "Use the value roundTrip"
  "raft.voter_round_trip" "Use the value voterRoundTrip"
  "tls.credentials" "Use the value credentials"
-}}
{{- $known := dict -}}
{{- $texts := dict -}}
{{- range splitList "\n[" (.Files.Get "settings.toml") | rest -}}
  {{- $keys := list -}}
  {{- range regexFindAll "\n#[a-z_]+ =" . -1 }}{{ $keys = append $keys (regexFind "[a-z_]+" .) }}{{ end -}}
  {{- $_ := set $known (regexFind "[a-z_]+" .) $keys -}}
  {{- $_ := set $texts (regexFind "[a-z_]+" .) . -}}
{{- end -}}
{{- range $section, $settings := .Values.config -}}
  {{- if not (hasKey $known $section) -}}
    {{- fail (printf "config.%s is no section. There are: %s" $section (keys $known | sortAlpha | join ", ")) -}}
  {{- end -}}
  {{- range $key, $value := $settings -}}
    {{- if not (has $key (get $known $section)) -}}
      {{- fail (printf "config.%s.%s is no setting. In %s there are: %s" $section $key $section (get $known $section | join ", ")) -}}
    {{- end -}}
    {{- with get $owned (print $section "." $key) -}}
      {{- fail (printf "config.%s.%s is set by the chart. %s" $section $key .) -}}
    {{- end -}}
    {{- $allowed := get $texts $section | splitList (printf "\n#%s =" $key) | first | splitList "# Allowed: " | last -}}
    {{- include "coracle.checkSetting" (list (printf "config.%s.%s" $section $key) $value $allowed) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Takes a setting's name, its value, and what settings.toml says that it allows. Sizes and durations
are left to the node, which has their parser.
*/}}
{{- define "coracle.checkSetting" -}}
{{- $name := index . 0 -}}
{{- $value := index . 1 -}}
{{- $allowed := index . 2 | splitList "\n" | first | trimSuffix "." -}}
{{- $text := kindIs "float64" $value | ternary (int64 $value) $value | toString -}}
{{- if eq $allowed "true or false" -}}
  {{- if not (has $text (list "true" "false")) -}}
    {{- fail (printf "%s is %s. Write true or false" $name $text) -}}
  {{- end -}}
{{- else if kindIs "bool" $value -}}
  {{- fail (printf "%s is %s, which is how YAML reads on, off, yes and no. Put the word in quotes" $name $text) -}}
{{- else if hasPrefix "a whole number from " $allowed -}}
  {{- $bounds := regexFindAll "[0-9]+" $allowed 2 -}}
  {{- $digits := nospace $text | replace "_" "" -}}
  {{- if or (not (regexMatch "^[0-9]+$" $digits)) (lt (float64 $digits) (first $bounds | float64)) (gt (float64 $digits) (last $bounds | float64)) -}}
    {{- fail (printf "%s is %s. Write %s" $name $text $allowed) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Is empty unless the release has the policy of rollout-guard.yaml. */}}
{{- define "coracle.guardsRollouts" -}}
{{- if and .Values.rolloutGuard (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}yes{{ end -}}
{{- end -}}

{{/* Compares the values with the running cluster, which `helm template` and Argo CD do not see. */}}
{{- define "coracle.checkCluster" -}}
{{- $name := include "coracle.name" . -}}
{{- $kubectl := print "kubectl -n " .Release.Namespace -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $wanted := include "coracle.replicas" . | atoi -}}
{{- $count := include "coracle.liveReplicas" . | atoi -}}
{{- $pods := dict -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
  {{- if and (regexMatch (printf "^%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) -}}
    {{- $_ := set $pods .metadata.name . -}}
  {{- end -}}
{{- end -}}

{{- if and (lt $wanted $count) (not .Values.scaleIn) -}}
  {{- fail (printf "replicas is %d, but the cluster has %d pods, and the others may hold data. For each pod from %s-%d on, find its node and move its data away:\n  %s exec %s-0 -- coracle node ls\n  %s exec %s-0 -- coracle node decommission NODE --wait\nFrom Kubernetes 1.28 on, `coracle scale to %d` does that. Then upgrade with --set scaleIn=true." $wanted $count $name $wanted $kubectl $name $kubectl $name $wanted) -}}
{{- end -}}

{{- $volume := dig "metadata" "annotations" "checksum/persistence" "" $set -}}
{{- if and $volume (ne $volume (include "coracle.persistenceChecksum" .)) -}}
  {{- $claim := (first $set.spec.volumeClaimTemplates).spec -}}
  {{- fail (printf "persistence has changed, but a StatefulSet keeps its volumes' size (%s) and class (%s). For larger volumes, run this, which stops no pod, and upgrade again:\n  %s get pvc -l app.kubernetes.io/name=coracle,app.kubernetes.io/instance=%s -o name | xargs %s patch -p '{\"spec\":{\"resources\":{\"requests\":{\"storage\":\"%s\"}}}}'\n  %s delete statefulset %s --cascade=orphan" $claim.resources.requests.storage ($claim.storageClassName | default "default") $kubectl .Release.Name $kubectl .Values.persistence.size $kubectl $name) -}}
{{- end -}}

{{- /* A rollout begins with the last pod, and before Kubernetes 1.37 ignores the pods below it. */ -}}
{{- if eq .Values.updateStrategy.type "RollingUpdate" -}}
  {{- $checksum := include "coracle.podChecksum" . -}}
  {{- $down := "" -}}
  {{- range until (min $count $wanted | int) -}}
    {{- $podName := printf "%s-%d" $name . -}}
    {{- $pod := get $pods $podName | default dict -}}
    {{- $isReady := false -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $down = $podName -}}
    {{- else if and $down (ne $checksum (dig "metadata" "annotations" "checksum/pod" "" $pod)) -}}
      {{- fail (printf "this upgrade would restart %s while %s is not ready, which can cost the quorum. See what is wrong:\n  %s exec %s -- coracle doctor\nIf the upgrade is the remedy, pass --set updateStrategy.type=OnDelete, delete the pod %s, and upgrade again without that value once it is ready." $podName $down $kubectl $podName $down) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
