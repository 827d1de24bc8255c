{{- $pods := add .Values.hosts .Values.spares }}
{{- $replacements := mul $pods .Values.maxReplacements }}
{{- $indexes := add $replacements (mul 2 $pods) }}
{{- if gt $indexes 100000 }}
{{- fail (printf "maxReplacements is too high for %d pods: Kubernetes allows %d" $pods (sub (div 100000 $pods) 2)) }}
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
  # Kubernetes pauses before it retries an index, twice as long each time, up to ten minutes. So no index is retried:
  # a replacement takes the next one at once. The rendezvous assigns the ranks, and ignores the index.
  completionMode: Indexed
  completions: {{ $indexes }}
  backoffLimitPerIndex: 0
  maxFailedIndexes: {{ $replacements }}
  # A torchrun succeeds only once all hosts have finished. Waiting for all pods keeps Kubernetes from deleting their logs.
  successPolicy:
    rules:
      - succeededCount: {{ $pods }}
  # The pod of a lost machine never stops terminating. This rules out a podFailurePolicy, which would wait for that.
  podReplacementPolicy: TerminatingOrFailed
  template:
    metadata:
      labels: {{ include "evershard-job.podLabels" . }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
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
            matchLabels: {{- include "evershard-job.labels" . | nindent 14 }}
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
            {{- if not (hasSuffix ".py" $program) }}
            - --no-python
            {{- end }}
            {{- range .Values.torchrunArgs }}
            {{- if regexMatch "^--(nnodes|nproc.per.node|max.restarts|standalone|rdzv.(backend|endpoint|id|conf))" . }}
            {{- fail (printf "torchrunArgs: the chart decides %s: remove it" .) }}
            {{- end }}
            - {{ toJson . }}
            {{- end }}
            - --
          args: {{ toJson .Values.command }}
          env: {{- include "evershard-job.env" . | nindent 12 }}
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
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: evershard-client
          secret:
            secretName: {{ quote .Values.secret }}
            defaultMode: 0440
        # For the local state and PyTorch's loaders. A container's own /dev/shm has only 64 MiB.
        - name: evershard-shm
          emptyDir: {medium: Memory}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
