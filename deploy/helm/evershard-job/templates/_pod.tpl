{{/* The chart's own spec of a pod, with the value podSpec merged into it. */}}
{{- define "evershard-job.podSpec" -}}
{{- $spec := include "evershard-job.ownPodSpec" . | fromYaml }}
{{- with $spec.Error }}{{ fail . }}{{ end }}
{{- $changes := .Values.podSpec | default dict }}
{{- /* Otherwise a pod in the host's network could not resolve the servers' names. */}}
{{- if $changes.hostNetwork }}{{ $_ := set $spec "dnsPolicy" "ClusterFirstWithHostNet" }}{{ end }}
{{- include "evershard-job.merge" (list $spec $changes) }}
{{- toYaml $spec }}
{{- end }}

{{/* Changes the first of two maps. An object in a list merges into the one with its name, or is appended. */}}
{{- define "evershard-job.merge" -}}
{{- $into := first . }}
{{- range $key, $new := last . }}
  {{- $old := get $into $key }}
  {{- if and (kindIs "map" $old) (kindIs "map" $new) }}
    {{- include "evershard-job.merge" (list $old $new) }}
  {{- else if and (kindIs "slice" $old) (kindIs "slice" $new) (kindIs "map" (first $new)) }}
    {{- range $item := $new }}
      {{- $named := dict }}
      {{- range $old }}{{ if and .name (eq (toString .name) (toString $item.name)) }}{{ $named = . }}{{ end }}{{ end }}
      {{- if $named }}{{ include "evershard-job.merge" (list $named $item) }}{{ else }}{{ $old = append $old $item }}{{ end }}
    {{- end }}
    {{- $_ := set $into $key $old }}
  {{- else }}
    {{- $_ := set $into $key $new }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "evershard-job.ownPodSpec" -}}
restartPolicy: Never
terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
# As process 1, torchrun would miss a SIGTERM that comes while it imports.
shareProcessNamespace: true
# A service named evershard would add EVERSHARD_* variables.
enableServiceLinks: false
automountServiceAccountToken: {{ ne (.Values.serviceAccountName | default "") "" }}
securityContext: {{ include "evershard-job.securityContext" . }}
tolerations: {{ include "evershard-job.tolerations" . }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "priorityClassName" "runtimeClassName" "serviceAccountName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- with .Values.affinity }}
affinity: {{ toJson . }}
{{- end }}
# A spare must not share a host's machine. An anti-affinity would also count the pods that a preemption is ending.
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "evershard-job.labels" . | nindent 8 }}
containers:
  - name: torchrun
    image: {{ quote .Values.image }}
    {{- with .Values.imagePullPolicy }}
    imagePullPolicy: {{ . }}
    {{- end }}
    command:
      - torchrun
      - --nnodes={{ int .Values.hosts }}
      - --nproc-per-node={{ int .Values.ranksPerHost }}
      - --max-restarts={{ int .Values.maxRestarts }}
      - --rdzv-backend=evershard
      - --rdzv-endpoint=$(EVERSHARD_ENDPOINTS)
      - --rdzv-id={{ .Release.Name }}
      # With this id, a pod that starts after the end exits, instead of running the script again.
      - --rdzv-conf=launch=$(JOB_UID)
      {{- if not (hasSuffix ".py" (first .Values.command)) }}
      - --no-python
      {{- end }}
      {{- range .Values.torchrunArgs }}
      {{- if regexMatch "^--(nnodes|nproc.per.node|max.restarts|node.rank|standalone|rdzv.(backend|endpoint|id|conf))" . }}
      {{- fail (printf "torchrunArgs: the chart decides %s: remove it" .) }}
      {{- end }}
      - {{ toJson . }}
      {{- end }}
      - --
    args: {{ toJson .Values.command }}
    env: {{- include "evershard-job.env" . | nindent 6 }}
    {{- with .Values.envFrom }}
    envFrom: {{ toJson . }}
    {{- end }}
    resources: {{ toJson .Values.resources }}
    terminationMessagePolicy: FallbackToLogsOnError
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop: [ALL]
    volumeMounts:
      - {name: evershard-client, mountPath: /etc/evershard/client, readOnly: true}
      - {name: evershard-shm, mountPath: /dev/shm}
      {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 6 }}{{ end }}
volumes:
  - name: evershard-client
    secret:
      secretName: {{ quote .Values.secret }}
      defaultMode: 0440
  # For the local state and PyTorch's loaders. A container's own /dev/shm has only 64 MiB.
  - name: evershard-shm
    emptyDir: {medium: Memory}
  {{- with .Values.extraVolumes }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
