{{- define "evershard-job.labels" -}}
app.kubernetes.io/name: evershard-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "evershard-job.podLabels" -}}
{{- $labels := include "evershard-job.labels" . | fromYaml }}
{{- range $key, $value := .Values.podLabels }}
{{- if hasKey $labels $key }}{{ fail (printf "podLabels: %s is set by the chart: remove it" $key) }}{{ end }}
{{- $_ := set $labels $key $value }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{- define "evershard-job.securityContext" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch"
  "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.assignedIds }}
{{- range list "runAsUser" "runAsGroup" "fsGroup" }}{{ $_ := set $context . 10001 }}{{ end }}
{{- end }}
{{- range $key, $value := .Values.podSecurityContext }}{{ $_ := set $context $key $value }}{{ end }}
{{- toJson $context }}
{{- end }}

{{/* Without these two, Kubernetes keeps the pod of a lost machine for five minutes. */}}
{{- define "evershard-job.tolerations" -}}
{{- $tolerations := .Values.tolerations | default list }}
{{- range $key := list "node.kubernetes.io/unreachable" "node.kubernetes.io/not-ready" }}
{{- $tolerations = append $tolerations (dict "key" $key "operator" "Exists" "effect" "NoExecute"
  "tolerationSeconds" (int $.Values.lostMachineSeconds)) }}
{{- end }}
{{- toJson $tolerations }}
{{- end }}

{{/* The chart's variables, followed by the user's, which may replace the defaults among them. */}}
{{- define "evershard-job.env" -}}
{{- $endpoints := .Values.endpoints
  | default (printf "https://evershard-client.%s.svc.cluster.local:7400" .Release.Namespace) }}
{{- /* PyTorch names its cache after the user, who is not in /etc/passwd. */}}
{{- $defaults := dict "USER" "evershard" "HOME" "/tmp" "PYTHONUNBUFFERED" "1"
  "EVERSHARD_TLS_CA" "/etc/evershard/client/ca.crt" "EVERSHARD_TOKEN_FILE" "/etc/evershard/client/token" }}
{{- /* Without this, torchrun kills its ranks 30 s after SIGTERM. */}}
{{- $_ := set $defaults "TORCH_ELASTIC_SHUTDOWN_TIMEOUT" (toString (int .Values.terminationGracePeriodSeconds)) }}
{{- range .Values.env }}
{{- if eq .name "EVERSHARD_ENDPOINTS" }}{{ fail "env: set the value `endpoints` instead of EVERSHARD_ENDPOINTS" }}{{ end }}
{{- if eq .name "JOB_UID" }}{{ fail "env: JOB_UID is set by the chart: remove it" }}{{ end }}
{{- $_ := unset $defaults .name }}
{{- end -}}
- name: JOB_UID
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
- {name: EVERSHARD_ENDPOINTS, value: {{ toJson $endpoints }}}
{{- range $name, $value := $defaults }}
- {name: {{ $name }}, value: {{ toJson $value }}}
{{- end }}
{{- range .Values.env }}
- {{ toJson . }}
{{- end }}
{{- end }}
