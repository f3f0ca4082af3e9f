{{/*
Return the enabled StatefulSets as a YAML list. The other templates loop over this list.

Each item has the service's values, and these fields:
  component          "lock", "queue", "cache", "store" or "witness".
  service            The same, except that the witness belongs to "store".
  name               The name of the StatefulSet, and of the Service for clients.
  clientService      The settings of that Service, which values.yaml calls `service`.
  command            The service's command, which is also the name of its image.
  dataDirectory      A directory on the volume, whose root may contain lost+found.
  domain             The DNS name of the headless Service. Each pod has a name below it.
  tlsSecret          The name of the Secret with the certificate.
  credentialsSecret  The name of the Secret with the tokens. The witness has none.

`helm upgrade --reuse-values` takes its defaults from the installed chart. A value that chart 0.1.0
lacks can therefore be missing, so every template must supply that value's default itself.
*/}}
{{- define "distributed-systems.workloads" -}}
{{- $commands := dict "lock" "lock-manager" "queue" "message-queue" "cache" "mesi-cache" "store" "secure-store" }}
{{- $workloads := list }}
{{- range $component := list "lock" "queue" "cache" "store" "witness" }}
  {{- $service := ternary "store" $component (eq $component "witness") }}
  {{- $values := get $.Values $service }}
  {{- if $values.enabled }}
    {{- $name := printf "%s-%s" $.Release.Name $component }}
    {{- $workload := deepCopy (ternary $values.witness $values (eq $component "witness")) }}
    {{- if eq $component "witness" }}
      {{- $_ := merge $workload (dict "replicas" 1) }}
    {{- else }}
      {{- $_ := merge $workload (dict
        "replicas" ($values.replicas | default 2)
        "credentialsSecret" ($values.existingCredentialsSecret | default (printf "%s-credentials" $name))) }}
    {{- end }}
    {{- $_ := set $workload "clientService" ($workload.service | default dict) }}
    {{- $_ := set $workload "service" $service }}
    {{- $_ := merge $workload (dict
      "component" $component
      "name" $name
      "command" (get $commands $service)
      "dataDirectory" ($values.dataDirectory | default "node")
      "domain" (include "distributed-systems.domain" (list $ $component))
      "tlsSecret" ($workload.existingTlsSecret | default (printf "%s-tls" $name))) }}
    {{- $workloads = append $workloads $workload }}
  {{- end }}
{{- end }}
{{- toYaml $workloads }}
{{- end }}

{{/* Return the DNS name of a headless Service. Arguments: the root context and a component. */}}
{{- define "distributed-systems.domain" -}}
{{- $root := first . }}
{{- printf "%s-%s-pods.%s.svc.%s" $root.Release.Name (last .) $root.Release.Namespace $root.Values.clusterDomain }}
{{- end }}

{{/* Return the labels that select a service's pods, including the store's witness. Arguments: the root context and a workload. */}}
{{- define "distributed-systems.serviceLabels" -}}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/name: {{ (last .).command }}
app.kubernetes.io/part-of: distributed-systems
{{- end }}

{{/* Return the labels that select one StatefulSet's pods. Arguments: the root context and a workload. */}}
{{- define "distributed-systems.labels" -}}
{{ include "distributed-systems.serviceLabels" . }}
app.kubernetes.io/component: {{ (last .).component }}
{{- end }}

{{/* Convert a size such as 2Gi or 1.5Gi to bytes. */}}
{{- define "distributed-systems.bytes" -}}
{{- $factors := dict "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- mulf (regexFind "[0-9.]+" .) (get $factors (trunc -2 .)) | int64 }}
{{- end }}

{{/* Return the name of the pods' service account, or nothing for the namespace's default one. */}}
{{- define "distributed-systems.serviceAccountName" -}}
{{- with .Values.serviceAccount }}
  {{- .name | default (ternary (printf "%s-nodes" $.Release.Name) "" (not (empty .create))) }}
{{- end }}
{{- end }}
