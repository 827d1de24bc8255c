{{- define "evershard.labels" -}}
app.kubernetes.io/name: evershard
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: server
{{- end }}

{{/* Each pod has a DNS name directly under this one. */}}
{{- define "evershard.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "evershard.clientHost" -}}
{{ .Release.Name }}-client.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* A Kubernetes quantity, such as 500m or 1.5Ti, in thousandths. */}}
{{- define "evershard.thousandths" -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15
  "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- mulf (trimSuffix $unit (toString .)) (get $factors $unit) 1000 | printf "%.0f" }}
{{- end }}

{{/* The CPU request in whole cores, or 0 if there is none or a limit, which the server detects by itself. */}}
{{- define "evershard.cores" -}}
{{- $resources := .Values.resources | default dict }}
{{- $request := get ($resources.requests | default dict) "cpu" }}
{{- $limit := get ($resources.limits | default dict) "cpu" }}
{{- if $limit }}0{{ else }}{{ divf (include "evershard.thousandths" $request) 1000 | ceil | int }}{{ end }}
{{- end }}

{{/* The settings whose change restarts the pods. The JSON form of these values is also valid TOML. */}}
{{- define "evershard.settings" -}}
{{- $fixed := dict
  "data" "/var/lib/evershard/data"
  "tls_cert" "/etc/evershard/tls/tls.crt"
  "tls_key" "/etc/evershard/tls/tls.key"
  "tls_ca" "/etc/evershard/tls/ca.crt"
  "access_file" "/etc/evershard/access/access.toml"
  "bootstrap_shards" .Values.bootstrap.shards
  "bootstrap_replicas" .Values.bootstrap.replicas
  "checkpoint_prefixes" .Values.checkpointPrefixes }}
{{- range concat (keys $fixed) (list "node_id" "advertise" "peers" "zone") }}
{{- if hasKey $.Values.config . }}{{ fail (printf "config.%s is set by the chart: remove it" .) }}{{ end }}
{{- end }}
{{- $settings := dict "listen" "0.0.0.0:7400" "http" "0.0.0.0:7401" }}
{{- /* The server's defaults for a host with this many cores, as in src/config/host.rs. */}}
{{- with int (include "evershard.cores" .) }}
{{- $pool := div . 2 | max 2 | min 256 }}
{{- $_ := set $settings "apply_threads" $pool }}
{{- $_ := set $settings "read_threads" $pool }}
{{- if not (hasKey $.Values.config "read_threads") }}
{{- $_ := set $settings "disk_read_threads" (mul . 2 | max 16 | min 256) }}
{{- end }}
{{- $_ := set $settings "compaction_bytes_per_s" (printf "%dMiB" (mul $pool 128)) }}
{{- $_ := set $settings "snapshot_busy_bytes_per_second" (lt . 4 | ternary "8MiB" "16MiB") }}
{{- end }}
{{- with include "evershard.checkpointTarget" . }}
{{- $_ := set $settings "checkpoint_target" (printf "%s/recovery-points" .) }}
{{- end }}
{{- range list $fixed .Values.config }}
{{- range $key, $value := . }}{{ $_ := set $settings $key $value }}{{ end }}
{{- end }}
{{- range $key, $value := $settings }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "evershard.settingsName" -}}
{{ .Release.Name }}-settings-{{ include "evershard.settings" . | sha256sum | trunc 12 }}
{{- end }}

{{- define "evershard.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false
argocd.argoproj.io/compare-options: IgnoreExtraneous
{{- end }}

{{/* The first allowed URL that is in a bucket or on a writable volume, or nothing. */}}
{{- define "evershard.checkpointTarget" -}}
{{- $mounts := .Values.extraVolumeMounts | default list }}
{{- if .Values.checkpointClaim }}{{ $mounts = append $mounts (dict "mountPath" "/checkpoints") }}{{ end }}
{{- $targets := list }}
{{- range .Values.checkpointPrefixes }}
  {{- $prefix := printf "%s/" (trimSuffix "/" .) }}
  {{- if not (hasPrefix "file://" $prefix) }}{{ $targets = append $targets $prefix }}{{ end }}
  {{- range $mounts }}
    {{- $volume := printf "file://%s/" (trimSuffix "/" .mountPath) }}
    {{- if and (not .readOnly) (hasPrefix $volume $prefix) }}{{ $targets = append $targets $prefix }}{{ end }}
    {{- if and (not .readOnly) (hasPrefix $prefix $volume) }}{{ $targets = append $targets $volume }}{{ end }}
  {{- end }}
{{- end }}
{{- first $targets | default "" | trimSuffix "/" }}
{{- end }}

{{/* At least 10 s more than a stop may take. The defaults are the server's. */}}
{{- define "evershard.gracePeriod" -}}
{{- $config := .Values.config }}
{{- $flush := eq (toString $config.durability) "memory" | ternary 3 25 }}
{{- add (dig "stop_wait_seconds" 20 $config) (dig "stop_flush_seconds" $flush $config) 10 | max 60 }}
{{- end }}

{{/* The user's affinity, with the rule of oneNodePerMachine. */}}
{{- define "evershard.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy }}
{{- if .Values.oneNodePerMachine }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $selector := dict "matchLabels" (include "evershard.labels" . | fromYaml) }}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $apart := $affinity.podAntiAffinity | default dict }}
{{- $_ := set $apart $key (append (get $apart $key | default list) $rule) }}
{{- $_ := set $affinity "podAntiAffinity" $apart }}
{{- end }}
{{- with $affinity }}{{ toJson . }}{{ end }}
{{- end }}

{{- define "evershard.podSecurity" -}}
automountServiceAccountToken: false
# A service named evershard would add EVERSHARD_* variables.
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch"
  "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.assignedIds }}
{{- range list "runAsUser" "runAsGroup" "fsGroup" }}{{ $_ := set $context . 10001 }}{{ end }}
{{- end }}
{{- range $key, $value := .Values.podSecurityContext }}{{ $_ := set $context $key $value }}{{ end }}
securityContext: {{ toJson $context }}
{{- end }}

{{- define "evershard.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
