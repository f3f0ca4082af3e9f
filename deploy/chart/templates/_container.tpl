{{/*
Return a container's arguments. Arguments: the root context and a workload.

The arguments do not depend on `replicas`, so adding pods restarts none. A pod that is listed in
--peers bootstraps the cluster, and any other pod uses --join.
*/}}
{{- define "distributed-systems.args" -}}
{{- $root := first . }}
{{- $workload := last . }}
{{- $memory := include "distributed-systems.bytes" $workload.resources.limits.memory }}
{{- $founders := list }}
{{- range until (ternary 2 3 (eq $workload.service "store")) }}
  {{- $domain := include "distributed-systems.domain" (list $root $workload.service) }}
  {{- $founders = append $founders (printf "%s-%s-%d.%s:8000" $root.Release.Name $workload.service . $domain) }}
{{- end }}
- {{ ternary "witness" "serve" (eq $workload.component "witness") }}
- --addr=0.0.0.0:8000
- --peers={{ join "," $founders }}
- --data_dir=/data/{{ $workload.dataDirectory }}
- --tls_cert=/tls/tls.crt
- --tls_key=/tls/tls.key
- --tls_ca=/tls/ca.crt
{{- if ne $workload.component "witness" }}
- --id=$(POD_NAME)
- --advertise_addr=$(POD_NAME).{{ $workload.domain }}:8000
{{- /* Clients of the Service are then never directed to a pod, whose IP address can be reused. */}}
- --behind_nat
- --tokens_file=/credentials/tokens.json
{{- end }}
{{- if eq $workload.component "store" }}
- --master_key_file=/credentials/master.key
- --witness=https://{{ $root.Release.Name }}-witness-0.{{ include "distributed-systems.domain" (list $root "witness") }}:8000
{{- else if ne $workload.component "witness" }}
- --join={{ join "," $founders }}
- --cluster_secret_file=/credentials/cluster.secret
{{- end }}
{{- if eq $workload.component "queue" }}
{{- /* Messages can take 4.5 times this value. The rest is for requests and for Python itself. */}}
- --memory_bytes={{ div $memory 8 }}
{{- else if eq $workload.component "cache" }}
- --capacity_bytes={{ div $memory 8 }}
{{- /*
While a peer is down, a node stores up to 1.5 times this value. Each byte can take five bytes of
disk, and four bytes of memory in the index if the values are tiny.
*/}}
- --store_bytes={{ min (div (include "distributed-systems.bytes" $workload.storage) 8) (div $memory 10) }}
{{- end }}
{{- range $workload.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/*
Return the script that runs before a node receives SIGTERM. Arguments: the root context and a workload.

The first pause lets every machine remove the pod from the Service. The script then waits while the
cluster needs this node, because Kubernetes continues a rollout even if another pod is down. The
wait ends early if the node does not respond or stays unready, so that a broken cluster can be
restarted.

The wait also ends if the whole service is stopping. The script detects that through DNS, because
the pods have no access to the Kubernetes API:

* The Service NAME-ready resolves only while some pod is ready and not terminating. It must be
  missing for more than 30 s, which is how long a cluster's DNS server usually caches an answer.
* If NAME-pods is missing too, an uninstall has deleted the Services, and the wait ends at once.
* A failed lookup counts only if the API server's name resolves, which rules out a DNS outage.
* If a store node's peer is already down, no other pod is ready, although the store is not stopping.
  That node therefore waits for as long as the witness has a pod.

The witness has no such script. If a rollout stops it together with a store node, the witness
therefore goes first, and the node waits for its return.
*/}}
{{- define "distributed-systems.preStop" -}}
{{- $root := first . }}
{{- $workload := last . }}
{{- $suffix := printf "%s.svc.%s" $root.Release.Namespace $root.Values.clusterDomain -}}
is_missing() { ! getent hosts "$1." >/dev/null && getent hosts kubernetes.default.svc.{{ $root.Values.clusterDomain }}. >/dev/null; }
sleep 5 &
others={{ $workload.name }}-ready.{{ $suffix }}
{{- if eq $workload.component "store" }}
{{ $workload.command }} status {{- range until 2 }} --url https://{{ $workload.name }}-{{ . }}.{{ $workload.domain }}:8000 {{- end }} >/dev/null ||
  others={{ include "distributed-systems.domain" (list $root "witness") }}
{{- end }}
wait
deadline=$(($(date +%s) + {{ int $root.Values.safeToStopTimeoutSeconds }}))
unready=0
missing_since=
while [ "$(date +%s)" -lt $deadline ] && [ $unready -lt 5 ]; do
  if is_missing $others; then
    now=$(date +%s)
    if [ $((now - ${missing_since:=$now})) -gt 31 ] || is_missing {{ $workload.domain }}; then break; fi
  else
    missing_since=
  fi
  report=$({{ $workload.command }} status --safe_to_stop "$POD_NAME" --token_file /credentials/monitor.token 2>&1)
  code=$?
  echo "$report" >/proc/1/fd/1
  [ $code = 1 ] || break
  if {{ $workload.command }} status >/dev/null; then unready=0; else unready=$((unready + 1)); fi
  sleep 2
done
{{- end }}
