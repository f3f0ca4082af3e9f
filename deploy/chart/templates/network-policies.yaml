{{- if (.Values.networkPolicy).enabled }}
{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
{{- $arguments := list $ $workload }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "distributed-systems.labels" $arguments | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "distributed-systems.labels" $arguments | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Peers and clients use the same port. The witness has no clients.
    - ports:
        - {protocol: TCP, port: 8000}
      from:
        - podSelector:
            matchLabels:
              {{- include "distributed-systems.serviceLabels" $arguments | nindent 14 }}
        {{- if ne .component "witness" }}
        {{- $.Values.networkPolicy.clients | default (list (dict "podSelector" dict)) | toYaml | nindent 8 }}
        {{- end }}
{{- end }}
{{- end }}
