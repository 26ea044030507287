# The values of the chart, with their defaults. docs/kubernetes.md has the procedures.

image:
  # Where the image is, such as REGISTRY/coracle. Only a published chart has a default.
  repository: ""
  # Default: the chart's version.
  tag: ""
  # Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of nodes. Three survive the loss of one. With autoscaling, only the number at install.
replicas: 3
# Allows one upgrade to remove pods. Decommission their nodes first.
scaleIn: false
autoscaling:
  # Runs as many pods as `coracle scale` asks for. Needs KEDA, 2.18 from Kubernetes 1.35 on.
  enabled: false
  # Lets only `users` lower the number of pods. Needs Kubernetes 1.30, and the right to create a
  # ValidatingAdmissionPolicy.
  guard: true
  # The names under which the HPA controller may call the API server.
  users:
    - system:serviceaccount:kube-system:horizontal-pod-autoscaler
    - system:kube-controller-manager
# Lets empty pods form a new cluster within an hour of the install. For `helm template` and Argo CD,
# every rendering is an install, so turn it off there afterwards. Changing it restarts no pod.
bootstrap: false

# For one cluster in several regions, with a release in each: see docs/regions.md.
# This release's region, such as fra.
region: ""
# The longest round trip between two regions, such as 100ms. Give all releases the same.
roundTrip: ""
# The longest round trip between voters, such as 0ms, if only read replicas or other rings are far.
voterRoundTrip: ""
# Peer addresses of some pods in the other regions, as HOST:7500.
seeds: []

# Name of the Secret with the nodes' certificate. Required unless `insecure` is set.
credentials: ""
# The keys in that Secret. `pem`: node.pem, from `coracle cert new`. `tls`: tls.crt, tls.key and
# ca.crt, as from cert-manager.
credentialsFormat: pem
# With the format `tls`: name of a ConfigMap whose ca.crt replaces that of the Secret.
trustBundle: ""
# Accepts plain text, from anyone who reaches the pods. With `credentials`, beside TLS.
insecure: false

# Encrypts new volumes: see docs/encryption.md.
encryption:
  # Name of the Secret with keys from `openssl rand -hex 32`.
  secret: ""
  # Their names in that Secret. To rotate, put the new one first.
  keys: [disk.key]

# Settings by section, as `coracle config init` lists them: {backup: {allow: [s3://bucket/prod]}}.
config: {}
# How long a pod serves after SIGTERM, for load balancers to react. It has 20 s more to exit.
stopDelaySeconds: 10

# A node sizes its caches by the memory limit, and reports its processor use against the request.
resources:
  requests:
    cpu: 1
  limits:
    memory: 4Gi

persistence:
  size: 100Gi
  # Default: the default class. Choose one whose volumes can be expanded.
  storageClass: ""
  # `Delete` deletes the volume of a pod that the autoscaler removes. Needs autoscaling.guard.
  whenScaled: Retain

# RollingUpdate replaces one pod at a time. OnDelete replaces only the pods that you delete.
updateStrategy:
  type: RollingUpdate
# Makes every rollout wait while a pod is down. Turn it off only if you lack the right to create a
# ValidatingAdmissionPolicy. It has no effect before Kubernetes 1.30.
rolloutGuard: true

# The Service for clients.
service:
  type: ClusterIP
  port: 7400
  annotations: {}
  loadBalancerSourceRanges: []
clusterDomain: cluster.local
# Listens on IPv6 addresses too.
ipv6: false

# `hard`: one pod per machine. `soft`, for tests: if possible. affinity.podAntiAffinity replaces it.
antiAffinity: hard
affinity: {}
# Default: spread over zones if possible.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

podAnnotations: {}
podLabels: {}
# On OpenShift, the chart omits each id that is 10001.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  # Gives the node access to its volume and its credentials.
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# Nodes never call the Kubernetes API. The account is for a cloud's workload identity.
serviceAccount:
  create: true
  # Default: the StatefulSet's name, or `default` without `create`.
  name: ""
  annotations: {}

extraEnv: []
extraEnvFrom: []
extraVolumes: []
# A mount at /tmp replaces the chart's emptyDir, which holds temporary files on the machine's disk.
extraVolumeMounts: []

# Runs `coracle standby follow` in a pod of its own, with the nodes' account, credentials and extras.
standby:
  # The primary's continuous backup, such as s3://bucket/prod/main. Clear it after a promotion.
  follow: ""
  # Further arguments, such as --key-file=/etc/coracle/backup/key.
  flags: []
  resources:
    requests:
      cpu: 250m
      # The follower keeps a little over 1 GiB in /tmp.
      ephemeral-storage: 2Gi
    limits:
      memory: 1Gi

# Prepares a Job that runs `coracle restore` in such a pod. You start it with `kubectl create job`.
restore:
  # The backup, such as s3://bucket/prod/main.
  from: ""
  # Further arguments, such as --all.
  flags: []
  resources:
    requests:
      cpu: 1
    limits:
      memory: 2Gi

monitoring:
  # Adds a PodMonitor, a PrometheusRule and a dashboard. Needs the Prometheus Operator.
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
  interval: 15s
  # Name of a Secret with the keys `token` and `trust.pem`, with which Prometheus scrapes over HTTPS.
  # A token with the role `monitor` shows the names of queues and subscriptions.
  tokenSecret: ""
  # The rules and the dashboard cover all clusters: enable them in one release only.
  rules: true
  dashboard: true
  # The labels by which Grafana's sidecar finds the dashboard's ConfigMap.
  dashboardLabels:
    grafana_dashboard: "1"
  # Address of your copy of docs/runbooks.md, for the links in alerts.
  runbookUrl: ""

# Name of the StatefulSet. Default: the release's, with `-coracle` unless it contains that.
fullnameOverride: ""
