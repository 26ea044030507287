apiVersion: v2
name: coracle
description: A strongly consistent, sharded key-value service
type: application
# Both are the workspace's version.
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
