# Gives each pod a DNS name, also before it is ready: it needs its peers to become so.
apiVersion: v1
kind: Service
metadata: {{- include "coracle.metadata" (list . (include "coracle.headless" .)) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "coracle.selector" . | nindent 4 }}
  ports:
    # To a service mesh, `tcp` means to pass the bytes on unread.
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: tcp}
    - {name: peer, port: 7500, targetPort: peer, appProtocol: tcp}
---
# Leads clients to the ready pods.
apiVersion: v1
kind: Service
metadata:
  {{- include "coracle.metadata" (list . (include "coracle.name" .)) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "coracle.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: {{ int .Values.service.port }}, targetPort: grpc, appProtocol: tcp}
