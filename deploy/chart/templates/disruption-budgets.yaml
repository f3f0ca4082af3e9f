{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
{{- /* The store's budget includes its witness, because a pair needs two of the three pods. */}}
{{- if ne .component "witness" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "distributed-systems.labels" (list $ $workload) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "distributed-systems.serviceLabels" (list $ $workload) | nindent 6 }}
{{- end }}
{{- end }}
