# One pod on a laptop.
image: {repository: coracle}
insecure: true
bootstrap: true
replicas: 1
antiAffinity: soft
persistence: {size: 5Gi}
resources:
  requests: {cpu: 100m}
  limits: {memory: 1Gi}
