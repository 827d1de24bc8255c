{{- if .Values.example.image }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-example
  namespace: {{ .Release.Namespace | quote }}
spec:
  # Evictions count too. A podFailurePolicy could exempt them, but it excludes OnFailure.
  backoffLimit: {{ dig "backoffLimit" 100 .Values.example | int }}
  {{- if semverCompare ">=1.28.0-0" .Capabilities.KubeVersion.Version }}
  # An evicted pod uploads its dense layers before its replacement starts.
  podReplacementPolicy: Failed
  {{- end }}
  template:
    spec:
      # A killed container restarts in its pod, and finds its dense layers in /dev/shm.
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 60
      {{- include "evershard.podSecurity" . | nindent 6 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      containers:
        - name: torchrun
          image: {{ quote .Values.example.image }}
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
