{{- if .Values.example.image }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-example
  namespace: {{ .Release.Namespace | quote }}
spec:
  # A pod that gets SIGTERM saves its dense layers to the cluster, and its replacement resumes there. If the job's
  # only pod is lost without that, est.resume() raises LocalStateLost.
  backoffLimit: 3
  template:
    spec:
      restartPolicy: Never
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
          env:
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
      volumes:
        - name: client
          secret:
            secretName: {{ quote .Values.example.secret }}
            defaultMode: 0440
        - name: tmp
          emptyDir: {}
{{- end }}
