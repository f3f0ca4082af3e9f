{{- /*
Reject antiAffinity=required while pods of one service share a machine. This file has no output.

Their replacements could stay Pending. The rollout would then stall with a node of each service
down, and the store would stop serving after safeToStopTimeoutSeconds.
*/}}
{{- if eq .Values.antiAffinity "required" }}
  {{- $podNames := dict }}
  {{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
    {{- range $ordinal := until (int .replicas) }}
      {{- $podName := printf "%s-%d" $workload.name $ordinal }}
      {{- with $machine := dig "spec" "nodeName" "" (lookup "v1" "Pod" $.Release.Namespace $podName) }}
        {{- $key := printf "%s/%s" $workload.service $machine }}
        {{- with get $podNames $key }}
          {{- fail (printf "antiAffinity is \"required\", but the pods %s and %s share the machine %s, so their replacements could stay Pending. Add --set antiAffinity=preferred, or first move one of them to a machine of its own." . $podName $machine) }}
        {{- end }}
        {{- $_ := set $podNames $key $podName }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
