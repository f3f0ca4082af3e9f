{{- /* Reject what the schema cannot express, before Helm changes anything. This file has no output. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
  {{- fail (printf "The release name %q cannot be part of a host name. Use at most 40 lowercase letters, digits and hyphens, and start with a letter." .Release.Name) }}
{{- end }}

{{- $store := .Values.store }}
{{- if $store.enabled }}
  {{- if ne (empty $store.existingTlsSecret) (empty $store.witness.existingTlsSecret) }}
    {{- fail "The store and its witness need certificates from the same authority. Set both store.existingTlsSecret and store.witness.existingTlsSecret, or neither." }}
  {{- end }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-store" .Release.Name) }}
    {{- $flag := regexFind "--data_dir=[^ ]+" (join " " (first .spec.template.spec.containers).args) }}
    {{- if ne (base $flag) $store.dataDirectory }}
      {{- fail (printf "store.dataDirectory is %q, but the store is running on %q. Keep that value, or follow \"Restore\" in deploy/kubernetes.md." $store.dataDirectory (base $flag)) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $minimumMemory := dict "lock" "256Mi" "queue" "1Gi" "cache" "512Mi" "store" "256Mi" "witness" "128Mi" }}
{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
  {{- $minimum := get $minimumMemory .component }}
  {{- $memory := .resources.limits.memory }}
  {{- if lt (include "distributed-systems.bytes" $memory | int64) (include "distributed-systems.bytes" $minimum | int64) }}
    {{- fail (printf "The memory limit of the %s is %s, but must be at least %s." .component $memory $minimum) }}
  {{- end }}
  {{- $request := dig "requests" "memory" "" .resources | toString }}
  {{- if regexMatch "^[0-9.]+(Mi|Gi|Ti)$" $request }}
    {{- if gt (include "distributed-systems.bytes" $request | int64) (include "distributed-systems.bytes" $memory | int64) }}
      {{- fail (printf "The memory request of the %s is %s, but its limit is %s. Raise the limit too." .component $request $memory) }}
    {{- end }}
  {{- end }}
  {{- if lt (include "distributed-systems.bytes" .storage | int64) (include "distributed-systems.bytes" "256Mi" | int64) }}
    {{- fail (printf "The storage of the %s is %s, but must be at least 256Mi." .component .storage) }}
  {{- end }}

  {{- range .extraVolumes }}
    {{- if has .name (list "data" "tls" "credentials") }}
      {{- fail (printf "The %s has an extra volume with the name %q, which the chart uses itself. Choose another name." $workload.component .name) }}
    {{- end }}
  {{- end }}

  {{- $replicas := int .replicas }}
  {{- if .shrinkTo }}
    {{- if ne (int .shrinkTo) $replicas }}
      {{- fail (printf "%s.shrinkTo is %v, but %s.replicas is %d. Set shrinkTo to 0 unless you are reducing the replicas to that number." .component .shrinkTo .component $replicas) }}
    {{- end }}
  {{- else }}
    {{- /* A volume outlives an uninstall, so this also catches a reinstall with too few replicas. */}}
    {{- $claim := printf "data-%s-%d" .name $replicas }}
    {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}
      {{- fail (printf "%s.replicas is %d, but the pod %s-%d has a volume, and may still be a member. Raise the value, or follow \"Remove nodes\" in deploy/kubernetes.md." .component $replicas .name $replicas) }}
    {{- end }}
  {{- end }}
{{- end }}
