{{- if and .Values.bootstrap.shards (lt (int .Values.nodes) (int .Values.bootstrap.replicas)) }}
{{- fail "nodes is less than bootstrap.replicas: add nodes or lower bootstrap.replicas" }}
{{- end }}
{{- $peers := list }}
{{- range until (int .Values.nodes) }}
{{- $peers = append $peers (printf "https://%s-%d.%s:7400" $.Release.Name . (include "evershard.domain" $)) }}
{{- end }}
# Updated in place, so that scaling restarts nothing.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "evershard.labels" . | nindent 4 }}
data:
  peers: {{ join "," $peers | quote }}
  {{- range $ordinal, $zone := .Values.zones }}
  zone-{{ $ordinal }}: {{ quote $zone }}
  {{- end }}
---
# Never updated, so that a pod restarts with the settings that it has run with.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "evershard.settingsName" . }}
  labels: {{- include "evershard.labels" . | nindent 4 }}
  annotations: {{- include "evershard.keep" . | nindent 4 }}
data:
  evershard.toml: |
    {{- include "evershard.settings" . | trim | nindent 4 }}
