apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "evershard.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes become ready only after they have reached each other by these names.
  publishNotReadyAddresses: true
  selector: {{- include "evershard.labels" . | nindent 4 }}
  # Without appProtocol, Istio infers plaintext from these names.
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: tls}
    - {name: http, port: 7401, targetPort: http, appProtocol: tls}
---
# Clients make their first connection here, and then connect to each pod by its own name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels: {{- include "evershard.labels" . | nindent 4 }}
  {{- $service := .Values.service | default dict }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- with $service.type }}
  type: {{ . }}
  {{- end }}
  selector: {{- include "evershard.labels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc, appProtocol: tls}
    - {name: http, port: 7401, targetPort: http, appProtocol: tls}
