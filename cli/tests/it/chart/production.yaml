# Five pods with credentials, backups and monitoring.
image: {repository: registry.example.org/coracle}
imagePullSecrets: [{name: registry}]
credentials: coracle-node
bootstrap: true
replicas: 5
stopDelaySeconds: 45
persistence: {size: 1Ti, storageClass: fast}
nodeSelector: {pool: storage}
tolerations: [{key: storage, operator: Exists}]
priorityClassName: databases
podAnnotations: {example.org/team: storage}
podLabels: {team: storage}
service:
  type: LoadBalancer
  annotations: {example.org/internal: "true"}
  loadBalancerSourceRanges: [192.0.2.0/24]
serviceAccount:
  annotations: {example.org/role: backups}
config:
  backup:
    allow: [s3://bucket/prod, s3://bucket/other]
    keys: [/etc/coracle/backup/key]
  limits:
    requests_in_flight: 2000000
    connection_age: 30m
  observability:
    log_filter: info,coracle_raft=debug
extraEnv: [{name: AWS_REGION, value: eu-west-1}]
extraEnvFrom: [{secretRef: {name: bucket}}]
extraVolumes: [{name: backup, secret: {secretName: backup-key}}]
extraVolumeMounts: [{name: backup, mountPath: /etc/coracle/backup}]
monitoring:
  enabled: true
  labels: {release: prometheus}
  runbookUrl: https://wiki.example.org/runbooks
