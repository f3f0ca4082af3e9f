{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
{{- $labels := include "distributed-systems.labels" (list $ $workload) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-pods
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- $labels | nindent 4 }}
    distributed-systems/headless: "true"
spec:
  clusterIP: None
  # A node must find its peers before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - {name: https, port: 8000, targetPort: https}
{{- if ne .component "witness" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-ready
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  # Only the preStop hook uses this name. It resolves while some pod is ready and not terminating.
  clusterIP: None
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - {name: https, port: 8000, targetPort: https}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- $labels | nindent 4 }}
  {{- with .clientService.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- /* The default is left out, so that an upgrade keeps a type that was set with kubectl. */}}
  {{- if ne (.clientService.type | default "ClusterIP") "ClusterIP" }}
  type: {{ .clientService.type }}
  {{- end }}
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - {name: https, port: 8000, targetPort: https}
{{- end }}
{{- end }}
