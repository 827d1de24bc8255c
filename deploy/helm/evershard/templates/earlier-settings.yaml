{{- /*
Keeps earlier settings in the release. Helm would otherwise delete those of chart 0.4.0, which lack the "keep"
policy, and some versions of it cannot roll back to a kept object that has left the release.
*/}}
{{- $labels := include "evershard.labels" . | fromYaml }}
{{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items }}
{{- $own := .metadata.labels | default dict }}
{{- $isOurs := deepEqual $own (merge (deepCopy $labels) $own) }}
{{- if and $isOurs (dig "data" "evershard.toml" "" .) (ne .metadata.name (include "evershard.settingsName" $)) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .metadata.name }}
  labels: {{ toJson $labels }}
  annotations: {{- include "evershard.keep" $ | nindent 4 }}
data: {{ toJson .data }}
{{- end }}
{{- end }}
