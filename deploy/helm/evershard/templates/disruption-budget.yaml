apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "evershard.labels" . | nindent 4 }}
spec:
  # Any two nodes may hold a majority of some shard, however large the cluster is.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "evershard.labels" . | nindent 6 }}
