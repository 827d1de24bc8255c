# Only `helm test` creates this pod.
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  labels: {{ set (include "evershard.labels" . | fromYaml) "app.kubernetes.io/component" "test" | toJson }}
  annotations:
    helm.sh/hook: test
spec:
  restartPolicy: Never
  {{- include "evershard.podSecurity" . | nindent 2 }}
  {{- range $key := list "imagePullSecrets" "nodeSelector" "serviceAccountName" "tolerations" }}
  {{- with get $.Values $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  containers:
    - name: test
      image: {{ quote .Values.image }}
      {{- with .Values.imagePullPolicy }}
      imagePullPolicy: {{ . }}
      {{- end }}
      command:
        - sh
        - -euc
        - |
          {{- if .Values.checkpointClaim }}
          if ! file=$(mktemp -p /checkpoints); then
            echo "The servers run as $(id), and cannot write to checkpointClaim. Give that user access to the volume."
            exit 1
          fi
          rm "$file"
          {{- end }}
          # A new cluster needs a moment to place its leaders, and DNS caches to learn its names.
          deadline=$(($(date +%s) + 45))
          until report=$(evershardctl health --ignore-runs 2>&1); do
            if [ "$(date +%s)" -ge "$deadline" ]; then echo "$report"; exit 1; fi
            sleep 2
          done
          echo "$report"
      env:
        - {name: EVERSHARD_ENDPOINTS, value: "https://{{ include "evershard.clientHost" . }}:7400"}
        - {name: EVERSHARD_TLS_CA, value: /etc/evershard/client/ca.crt}
        - {name: EVERSHARD_TOKEN_FILE, value: /etc/evershard/client/token}
      resources:
        requests: {cpu: 10m, memory: 128Mi}
        limits: {cpu: "1", memory: 128Mi}
      {{- include "evershard.containerSecurity" . | nindent 6 }}
      volumeMounts:
        - {name: client, mountPath: /etc/evershard/client, readOnly: true}
        {{- if .Values.checkpointClaim }}
        - {name: checkpoints, mountPath: /checkpoints}
        {{- end }}
  volumes:
    - name: client
      secret:
        secretName: {{ (.Values.test | default dict).secret | default "evershard-train" | quote }}
        defaultMode: 0440
    {{- with .Values.checkpointClaim }}
    - name: checkpoints
      persistentVolumeClaim:
        claimName: {{ quote . }}
    {{- end }}
