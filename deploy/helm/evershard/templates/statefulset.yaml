apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "evershard.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name | quote }}
  replicas: {{ int .Values.nodes }}
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "evershard.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "evershard.labels" . | nindent 8 }}
        {{- range $key, $value := .Values.podLabels }}
        {{- if hasKey (include "evershard.labels" $ | fromYaml) $key }}
        {{- fail (printf "podLabels: %s is set by the chart: remove it" $key) }}
        {{- end }}
        {{ quote $key }}: {{ quote $value }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "evershard.podSecurity" . | nindent 6 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      terminationGracePeriodSeconds: {{ include "evershard.gracePeriod" . }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "evershard.labels" . | nindent 14 }}
      {{- with include "evershard.affinity" . }}
      affinity: {{ . }}
      {{- end }}
      containers:
        - name: server
          image: {{ quote .Values.image }}
          {{- with .Values.imagePullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command:
            - sh
            - -euc
            - |
              ordinal=${POD_NAME##*-}
              listed=/etc/evershard/nodes/zone-$ordinal
              if [ -f "$listed" ]; then read -r ZONE < "$listed" || true; fi
              {{- with int (include "evershard.cores" .) }}
              export TOKIO_WORKER_THREADS="${TOKIO_WORKER_THREADS:-{{ div (add1 .) 2 }}}"
              {{- end }}
              exec evershard server --config /etc/evershard/config/evershard.toml \
                --peers "$(cat /etc/evershard/nodes/peers)" \
                --node-id "$((ordinal + 1))" --advertise "https://$POD_NAME.$DOMAIN:7400" --zone "$ZONE"
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DOMAIN
              value: {{ include "evershard.domain" . | quote }}
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- range .Values.env }}
            {{- if has .name (list "POD_NAME" "DOMAIN" "ZONE") }}
            {{- fail (printf "env: %s is set by the chart: remove it" .name) }}
            {{- end }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7401}
          # A node answers only once it has opened its log. Allow 30 minutes for that.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            {{- if semverCompare "<1.34.0-0" .Capabilities.KubeVersion.Version }}
            # This version of Kubernetes ignores minReadySeconds under the Parallel policy.
            initialDelaySeconds: {{ int .Values.minReadySeconds }}
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          {{- include "evershard.containerSecurity" . | nindent 10 }}
          # No subPath: such mounts do not receive a secret's updates.
          volumeMounts:
            - {name: data, mountPath: /var/lib/evershard}
            - {name: config, mountPath: /etc/evershard/config, readOnly: true}
            - {name: nodes, mountPath: /etc/evershard/nodes, readOnly: true}
            - {name: tls, mountPath: /etc/evershard/tls, readOnly: true}
            - {name: access, mountPath: /etc/evershard/access, readOnly: true}
            {{- if .Values.checkpointClaim }}
            - {name: checkpoints, mountPath: /checkpoints}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "evershard.settingsName" . }}
        - name: nodes
          configMap:
            name: {{ .Release.Name }}-nodes
        - name: tls
          secret:
            secretName: {{ quote .Values.secrets.tls }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
              - {key: ca.crt, path: ca.crt}
        - name: access
          secret:
            secretName: {{ quote .Values.secrets.access }}
            defaultMode: 0440
            items:
              - {key: access.toml, path: access.toml}
        {{- with .Values.checkpointClaim }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ quote . }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}
