{{- /* Renders nothing. Without a connection to the cluster, as in `helm template`, lookups are empty. */}}
{{- $nodes := int .Values.nodes }}
{{- $installed := 0 }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- $installed = int .spec.replicas }}
  {{- $size := (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
  {{- if ne (include "evershard.thousandths" $size) (include "evershard.thousandths" $.Values.storage.size) }}
    {{- fail (cat
      (printf "storage.size changes from %v to %v, which a StatefulSet does not allow." $size $.Values.storage.size)
      "If that is unintended, pass the release's values file. To grow the volumes, patch each claim, run"
      (printf "`kubectl delete statefulset %s --cascade=orphan` and upgrade again" $.Release.Name)) }}
  {{- end }}
{{- else }}
  {{- /* While the volumes grow, the pods run without a StatefulSet. The list of peers still counts them. */}}
  {{- $peers := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-nodes") | dig "data" "peers" "" }}
  {{- /* Chart 0.4.0 has it among the settings. */}}
  {{- $config := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "evershard.toml" "" }}
  {{- $installed = len (regexFindAll "https://" ($peers | default (regexFind "^peers = .*" $config)) -1) }}
{{- end }}

{{- $removed := list }}
{{- range .Values.removedNodes }}
  {{- $removed = append $removed (int .) }}
  {{- /* A leftover entry would confirm a later, accidental removal. */}}
  {{- if le (int .) $nodes }}
    {{- fail (printf "removedNodes lists node %d, but nodes is %d: delete the entry or lower nodes" (int .) $nodes) }}
  {{- end }}
{{- end }}

{{- $stopping := untilStep (int (add1 $nodes)) (int (add1 $installed)) 1 }}
{{- range $stopping }}
  {{- if not (has . $removed) }}
    {{- fail (cat
      (printf "nodes falls from %d to %d, which can lose a quorum." $installed $nodes)
      "If that is unintended, pass the release's values file. To scale down, run `evershardctl node remove`"
      (printf "for each node that goes, then set removedNodes: %s" (toJson $stopping))) }}
  {{- end }}
{{- end }}
