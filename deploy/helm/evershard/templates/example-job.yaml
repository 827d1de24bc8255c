{{- if .Values.example.image }}
{{- /* A Job cannot change, so one that an earlier chart has installed keeps its form. */}}
{{- $installed := lookup "batch/v1" "Job" .Release.Namespace (print .Release.Name "-example") | dig "spec" dict }}
{{- $isIndexed := semverCompare ">=1.29.0-0" .Capabilities.KubeVersion.Version }}
{{- $sharesProcesses := true }}
{{- with $installed }}
{{- $isIndexed = hasKey . "backoffLimitPerIndex" }}
{{- $sharesProcesses = .template.spec.shareProcessNamespace }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-example
  namespace: {{ .Release.Namespace | quote }}
spec:
  {{- $limit := dig "backoffLimit" 100 .Values.example | int }}
  {{- if $isIndexed }}
  # The pause before a replacement doubles with the failures of its own index, instead of those of all pods.
  completionMode: Indexed
  completions: 1
  backoffLimitPerIndex: {{ $limit }}
  {{- else }}
  backoffLimit: {{ $limit }}
  {{- end }}
  {{- if semverCompare ">=1.28.0-0" .Capabilities.KubeVersion.Version }}
  # An evicted pod uploads its dense layers before its replacement starts.
  podReplacementPolicy: Failed
  {{- end }}
  template:
    spec:
      restartPolicy: {{ ternary "Never" "OnFailure" $isIndexed }}
      {{- if $sharesProcesses }}
      # As process 1, torchrun would miss a SIGTERM that comes while it imports.
      shareProcessNamespace: true
      {{- end }}
      terminationGracePeriodSeconds: 60
      {{- include "evershard.podSecurity" . | nindent 6 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: torchrun
          image: {{ quote .Values.example.image }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command:
            - torchrun
            - --master-addr=127.0.0.1
            - --nproc-per-node={{ int .Values.example.workers }}
            - --max-restarts=3
            - /opt/evershard/torchrun_job.py
            - --endpoints=https://{{ include "evershard.clientHost" . }}:7400
            - --steps={{ int .Values.example.steps }}
            - --launch-id=$(JOB_UID)
            - --step-timeout=300
            {{- with include "evershard.checkpointTarget" . }}
            - {{ printf "--checkpoints=%s/example" . | quote }}
            {{- end }}
            {{- if .Values.example.fresh }}
            - --fresh
            {{- end }}
          env:
            # A JobSet, as under Kubeflow Trainer, replaces its Jobs at each restart. In one, use the label
            # jobset.sigs.k8s.io/jobset-uid instead, or --fresh would discard the run each time.
            - name: JOB_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
            - {name: EVERSHARD_TLS_CA, value: /etc/evershard/client/ca.crt}
            - {name: EVERSHARD_TOKEN_FILE, value: /etc/evershard/client/token}
            # PyTorch names its cache after the user, who is not in /etc/passwd.
            - {name: USER, value: evershard}
            - {name: HOME, value: /tmp}
          resources:
            requests: {cpu: "1", memory: 2Gi}
          {{- include "evershard.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: client, mountPath: /etc/evershard/client, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: client
          secret:
            secretName: {{ quote .Values.example.secret }}
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
        - name: shm
          emptyDir: {medium: Memory}
{{- end }}
