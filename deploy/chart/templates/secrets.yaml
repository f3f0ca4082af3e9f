{{- /*
Generate the Secrets that do not exist yet.

They are hooks, so Helm does not count them as part of the release. No upgrade, rollback or
uninstall changes them, and operators can edit them.

`lookup` returns an empty map if it has no cluster to query, as in `helm template`, whereas even an
empty list from a cluster has fields. Without a cluster, every Secret would seem to be missing, so
none is generated unless `renderSecrets` is set.
*/}}
{{- $namespace := .Release.Namespace }}
{{- if or (lookup "v1" "PersistentVolumeClaim" $namespace "") .Values.renderSecrets }}
{{- $authority := dict }}
{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
  {{- $secrets := dict }}

  {{- /* The witness follows the store in the list, and shares its authority. */}}
  {{- $isMissing := not (or .existingTlsSecret (lookup "v1" "Secret" $namespace .tlsSecret)) }}
  {{- if ne .component "witness" }}
    {{- $authority = and $isMissing (genCA (printf "%s authority" .name) 3650) }}
  {{- else if eq $isMissing (empty $authority) }}
    {{- fail (printf "Only one of the Secrets %s-store-tls and %s exists, but they need the same authority. Restore the missing one, or delete the other to generate both again." $.Release.Name .tlsSecret) }}
  {{- end }}
  {{- if $authority }}
    {{- $hosts := list (printf "*.%s" .domain) }}
    {{- $addresses := list }}
    {{- if ne .component "witness" }}
      {{- $host := printf "%s.%s" .name $namespace }}
      {{- $hosts = concat $hosts (list .name $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host $.Values.clusterDomain) "localhost") }}
      {{- $addresses = list "127.0.0.1" }}
    {{- end }}
    {{- $certificate := genSignedCert .name $addresses $hosts 3650 $authority }}
    {{- $_ := set $secrets .tlsSecret (dict "ca.crt" $authority.Cert "tls.crt" $certificate.Cert "tls.key" $certificate.Key) }}
  {{- end }}

  {{- if and .credentialsSecret (not .existingCredentialsSecret) (not (lookup "v1" "Secret" $namespace .credentialsSecret)) }}
    {{- $files := dict }}
    {{- $permissions := dict }}
    {{- if eq .component "store" }}
      {{- range $ordinal := until 2 }}
        {{- $claim := printf "data-%s-%d" $workload.name $ordinal }}
        {{- if lookup "v1" "PersistentVolumeClaim" $namespace $claim }}
          {{- fail (printf "The Secret %s is missing, and a new master key cannot decrypt the volume %s. Restore the Secret, or delete the volumes of the store and its witness to start an empty store." $workload.credentialsSecret $claim) }}
        {{- end }}
      {{- end }}
      {{- $_ := set $files "master.key" (randBytes 32) }}
      {{- $permissions = dict "admin" (dict "roles" (list "admin")) "app" (dict "roles" (list "user")) "monitor" (dict "roles" list) }}
    {{- else }}
      {{- $_ := set $files "cluster.secret" (randAlphaNum 64) }}
      {{- $permissions = dict "admin" (dict "right" "admin") "app" (dict "right" "write") "monitor" (dict "right" "read") }}
    {{- end }}
    {{- $entries := list }}
    {{- range $name, $permission := $permissions }}
      {{- $token := randAlphaNum 43 }}
      {{- $_ := set $files (printf "%s.token" $name) $token }}
      {{- $entries = append $entries (merge (dict "name" $name "sha256" (sha256sum $token)) $permission) }}
    {{- end }}
    {{- $_ := set $files "tokens.json" (toPrettyJson $entries) }}
    {{- $_ := set $secrets .credentialsSecret $files }}
  {{- end }}

{{- range $name, $files := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote $namespace }}
  labels:
    {{- include "distributed-systems.labels" (list $ $workload) | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
data:
  {{- range $file, $content := $files }}
  {{ $file }}: {{ b64enc $content }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
