{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
{{- /* The witness has no metrics. */}}
{{- if and $.Values.serviceMonitor.enabled (ne .component "witness") }}
{{- $labels := include "distributed-systems.labels" (list $ $workload) }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- merge (dict) ($.Values.serviceMonitor.labels | default dict) (fromYaml $labels) | toYaml | nindent 4 }}
spec:
  # The alerts and the dashboard expect the service's command as the name of the job.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
      distributed-systems/headless: "true"
  endpoints:
    - port: https
      scheme: https
      interval: 15s
      authorization:
        credentials: {name: {{ quote .credentialsSecret }}, key: monitor.token}
      tlsConfig:
        serverName: {{ .name }}-0.{{ .domain }}
        ca:
          secret: {name: {{ quote .tlsSecret }}, key: ca.crt}
      # A pod's IP address changes at each restart, which would start new time series.
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}-alerts
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (dict) (.Values.prometheusRule.labels | default dict) (dict "app.kubernetes.io/instance" .Release.Name) | toYaml | nindent 4 }}
spec:
  {{- /*
  alerts.yml is a copy of deploy/alerts.yml, because a chart cannot read files outside its directory.
  The rules treat a job as one cluster. Grouping by namespace too keeps installations apart.
  */}}
  {{- .Files.Get "alerts.yml" | replace "(job" "(namespace, job" | fromYaml | toYaml | nindent 2 }}
{{- end }}
