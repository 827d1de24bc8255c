{{- $pods := add .Values.hosts .Values.spares }}
{{- $replacements := mul $pods .Values.maxReplacements }}
{{- $indexes := add $replacements (mul 2 $pods) }}
{{- if gt $indexes 100000 }}
{{- fail (printf "maxReplacements is too high for %d pods: Kubernetes allows %d" $pods (sub (div 100000 $pods) 2)) }}
{{- end }}
{{- if contains "." .Release.Name }}
{{- fail (printf "the pods of an indexed Job take their host names from the release, and a host name is a DNS label, which has no dots: name it %s" (replace "." "-" .Release.Name)) }}
{{- end }}
{{- $program := first .Values.command }}
{{- if or (eq (base $program) "torchrun") (has "torch.distributed.run" .Values.command) }}
{{- fail "command: leave out torchrun, which the chart adds. Set hosts, ranksPerHost and torchrunArgs instead" }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "evershard-job.labels" . | nindent 4 }}
spec:
  parallelism: {{ $pods }}
  # Kubernetes pauses before it retries an index, twice as long each time, up to ten minutes. So a pod that has run fails
  # its index, and its replacement takes the next one at once. The rendezvous assigns the ranks, and ignores the index.
  completionMode: Indexed
  completions: {{ $indexes }}
  maxFailedIndexes: {{ $replacements }}
  # A torchrun succeeds only once all hosts have finished. Waiting for all pods keeps Kubernetes from deleting their logs.
  successPolicy:
    rules:
      - succeededCount: {{ $pods }}
  {{- if .Values.spares }}
  # A machine that has lost a GPU may reject every pod, while the other hosts train. Such a pod has no exit code, and is
  # retried with pauses, for about two years.
  backoffLimitPerIndex: 100000
  podFailurePolicy:
    rules:
      - {action: FailIndex, onExitCodes: {operator: NotIn, values: [0]}}
      - {action: FailIndex, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
  podReplacementPolicy: Failed
  {{- else }}
  # The pod of a lost machine never stops terminating, and no spare takes its place. A podFailurePolicy would wait for it.
  backoffLimitPerIndex: 0
  podReplacementPolicy: TerminatingOrFailed
  {{- end }}
  template:
    metadata:
      labels: {{ include "evershard-job.podLabels" . }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec: {{- include "evershard-job.podSpec" . | nindent 6 }}
