# A platform with cert-manager and IPv6, which assigns users, accounts and zones itself.
image:
  repository: registry.example.org/coracle
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
fullnameOverride: orders
credentials: issued
credentialsFormat: tls
trustBundle: bundle
ipv6: true
clusterDomain: east.example.org
updateStrategy: {type: OnDelete}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
serviceAccount: {create: false, name: orders}
extraEnv: [{name: CORACLE__NODE__ZONE, value: east}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: ssd, operator: Exists}]}]
monitoring: {enabled: true, rules: false, dashboard: false}
standby: {follow: "s3://bucket/west/main", flags: [--key-file=/etc/coracle/backup/key]}
restore: {from: "s3://bucket/west/main", flags: [--all]}
