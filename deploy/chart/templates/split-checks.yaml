{{- /*
Reject a change after which new pods could not connect to the running ones. This file has no output.

The checks compare the new values with each ready pod, and not with the StatefulSet. A service that
is down can therefore be corrected, and a change that has stalled can be reverted.
*/}}
{{- $namespace := .Release.Namespace }}
{{- range $workload := include "distributed-systems.workloads" . | fromYamlArray }}
  {{- $selector := printf "app.kubernetes.io/instance=%s,app.kubernetes.io/name=%s" $.Release.Name .command }}
  {{- $procedure := printf "stop the service first: upgrade with only --set %s.enabled=false, run `kubectl wait pod -n %s --for=delete --timeout=5m -l %s`, and repeat this upgrade with --set %s.enabled=true. The volumes are kept. See \"Change the Secrets of a running service\" in deploy/kubernetes.md." .service $namespace $selector .service }}

  {{- range $ordinal := until (int .replicas) }}
    {{- $pod := lookup "v1" "Pod" $namespace (printf "%s-%d" $workload.name $ordinal) }}
    {{- range dig "status" "conditions" list $pod }}
    {{- if and (eq .type "Ready") (eq .status "True") }}
      {{- $podName := $pod.metadata.name }}
      {{- range $pod.spec.containers }}
        {{- $peers := regexFind "--peers=[^,]+" (join " " (.args | default list)) }}
        {{- if and (eq .name $workload.component) (not (hasSuffix (printf ".svc.%s:8000" $.Values.clusterDomain) $peers)) }}
          {{- fail (printf "clusterDomain is %q, but the pod %s is running with %s. The nodes have stored their addresses, so keep the old value, or follow \"Back up\" and \"Restore\" in deploy/kubernetes.md." $.Values.clusterDomain $podName $peers) }}
        {{- end }}
      {{- end }}

      {{- range $volume := $pod.spec.volumes }}
        {{- $oldName := dig "secret" "secretName" "" $volume }}
        {{- $newName := get (dict "tls" $workload.tlsSecret "credentials" $workload.credentialsSecret) $volume.name }}
        {{- if and $newName (ne $newName $oldName) }}
          {{- $old := dig "data" dict (lookup "v1" "Secret" $namespace $oldName) }}
          {{- $new := dig "data" dict (lookup "v1" "Secret" $namespace $newName) }}
          {{- $problem := printf "The Secret %s would split the %s, because the pod %s is running with %s." $newName $workload.service $podName $oldName }}
          {{- if and (not $old) (ne $workload.component "witness") }}
            {{- fail (printf "The pod %s is running with the Secret %s, which no longer exists, so the chart cannot check whether %s would split the %s. Restore the old Secret, or %s" $podName $oldName $newName $workload.service $procedure) }}
          {{- else if not $new }}
            {{- $problem = printf "%s The new Secret is empty or does not exist yet." $problem }}
          {{- end }}

          {{- if eq $volume.name "tls" }}
            {{- $accepted := list (include "distributed-systems.authorities" $old) }}
            {{- if eq $workload.component "witness" }}
              {{- /* A witness is ready even with the wrong authority, which must remain correctable. */}}
              {{- $storeSecret := $.Values.store.existingTlsSecret | default (printf "%s-store-tls" $.Release.Name) }}
              {{- $accepted = append $accepted (include "distributed-systems.authorities" (dig "data" dict (lookup "v1" "Secret" $namespace $storeSecret))) }}
            {{- end }}
            {{- if not (has (include "distributed-systems.authorities" $new) (compact $accepted)) }}
              {{- fail (printf "%s Put the old and the new authority into ca.crt of both Secrets, or %s" $problem $procedure) }}
            {{- end }}
          {{- else if eq $workload.service "store" }}
            {{- $keys := list (get $new "master.key" | b64dec | trim) (get $new "master.key.old" | b64dec | trim) }}
            {{- if not (has (get $old "master.key" | b64dec | trim) (compact $keys)) }}
              {{- fail (printf "%s Another master key cannot decrypt the data. Copy master.key from the old Secret to the new one, and repeat this upgrade." $problem) }}
            {{- end }}
          {{- else }}
            {{- $secret := get $new "cluster.secret" | b64dec | trim }}
            {{- if not (and $secret (eq $secret (get $old "cluster.secret" | b64dec | trim))) }}
              {{- fail (printf "%s Copy cluster.secret from the old Secret to the new one, or %s" $problem $procedure) }}
            {{- end }}
          {{- end }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- end }}
  {{- end }}

  {{- /*
  A generated certificate outlives an uninstall, so it can have the names of another clusterDomain.
  Templates cannot parse a certificate, but its DER encoding contains the names as plain text.
  */}}
  {{- if not .existingTlsSecret }}
    {{- with dig "data" "tls.crt" "" (lookup "v1" "Secret" $namespace .tlsSecret) }}
      {{- $certificate := include "distributed-systems.certificates" . | fromJsonArray | first | default "" | b64dec }}
      {{- if and $certificate (not (regexMatch (printf "%s[^a-z.-]" (regexQuoteMeta $workload.domain)) $certificate)) }}
        {{- fail (printf "The certificate in the Secret %s does not cover the names below %s. If it was generated for a wrong clusterDomain, run both commands of \"Uninstall\" in deploy/kubernetes.md, which delete all data, and install again. Otherwise, keep the old clusterDomain." $workload.tlsSecret $workload.domain) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
