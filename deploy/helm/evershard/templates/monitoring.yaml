{{- $monitoring := .Values.monitoring | default dict }}
{{- $labels := merge (include "evershard.labels" . | fromYaml) ($monitoring.labels | default dict) }}
{{- if $monitoring.podMonitor }}
{{- $secret := $monitoring.secret | default "evershard-read" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "evershard.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      scheme: https
      interval: 15s
      tlsConfig:
        # Prometheus connects to the pod's IP address, which is not in the certificate.
        serverName: {{ include "evershard.clientHost" . }}
        ca:
          secret: {name: {{ quote $secret }}, key: ca.crt}
      authorization:
        credentials: {name: {{ quote $secret }}, key: token}
      # Otherwise the pod's namespace would replace the metrics' own label of that name.
      honorLabels: true
      # The alerts and the Grafana dashboard need these labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: evershard}
        - {action: replace, targetLabel: cluster, replacement: "{{ .Release.Namespace }}/{{ .Release.Name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
