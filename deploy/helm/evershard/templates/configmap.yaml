{{- if and .Values.bootstrap.shards (lt (int .Values.nodes) (int .Values.bootstrap.replicas)) }}
{{- fail "nodes is less than bootstrap.replicas: add nodes or lower bootstrap.replicas" }}
{{- end }}
{{- $peers := list }}
{{- range until (int .Values.nodes) }}
{{- $peers = append $peers (printf "https://%s-%d.%s:7400" $.Release.Name . (include "evershard.domain" $)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "evershard.labels" . | nindent 4 }}
data:
  # Peers and zones are not in the pods' checksum, so that scaling restarts nothing.
  evershard.toml: |
    peers = {{ toJson $peers }}
    {{- include "evershard.settings" . | trim | nindent 4 }}
  {{- range $ordinal, $zone := .Values.zones }}
  zone-{{ $ordinal }}: {{ quote $zone }}
  {{- end }}
