#!/usr/bin/env bash
# Run a command with a private Kubernetes cluster, inside the namespaces of with_docker.sh.
# Usage: with_docker.sh DIRECTORY with_cluster.sh COMMAND...
#
# The control plane, kube-proxy and CoreDNS are the real programs from the PATH. A real kubelet
# changes its host's cgroups and kernel settings, so kubelet_stand_in.py runs the pods instead. It
# needs a python3 with aiohttp. The command can resolve Service names and connect to ClusterIPs.
#
# CLUSTER_LOGS    Directory for COMPONENT.log and pods/NAMESPACE_POD.log. The command receives this
#                 variable too. Default: a directory that is deleted at the end.
#
# To enter a running cluster, use `nsenter --target PID --net --mount --pid` with the PID of the
# command, and then source /run/cluster.env.
set -euo pipefail
: "${1:?usage: with_docker.sh DIRECTORY with_cluster.sh COMMAND...}"

if ! grep -qzxF "PRIVATE_DOCKER_STATE=${PRIVATE_DOCKER_STATE:-}" /proc/1/environ 2>/dev/null ||
  [ "$(readlink /proc/1/ns/{net,mnt,pid})" != "$(readlink /proc/$$/ns/{net,mnt,pid})" ]; then
  echo "with_cluster.sh changes routes, firewall rules and mounts. Run it through with_docker.sh." >&2
  exit 1
fi
hash etcd kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubectl coredns nft

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
state=$PRIVATE_DOCKER_STATE/kubernetes
address=10.244.0.1 pod_range=10.244.0.0/16 service_range=10.96.0.0/16
CLUSTER_LOGS=$(realpath -m "${CLUSTER_LOGS:-$state/logs}")
export CLUSTER_LOGS KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache
mkdir -p "$state/bin" "$CLUSTER_LOGS/pods"
declare -A pids

# start NAME COMMAND...: run a component in the background.
start() {
  "${@:2}" >"$CLUSTER_LOGS/$1.log" 2>&1 &
  pids[$1]=$!
}

# Fail with the end of its log if a component has exited.
check_components() {
  local name
  for name in "${!pids[@]}"; do
    if ! kill -0 "${pids[$name]}" 2>/dev/null; then
      echo "The cluster's $name has exited. Its log ends with:" >&2
      tail -n 40 "$CLUSTER_LOGS/$name.log" >&2
      return 1
    fi
  done
}

# wait_until COMMAND...: repeat a command until it succeeds, or fail with the ends of the logs.
wait_until() {
  local deadline=$((SECONDS + 120))
  until "$@" >"$CLUSTER_LOGS/start.log" 2>&1; do
    check_components
    if [ "$SECONDS" -ge "$deadline" ]; then
      tail -n 20 "$CLUSTER_LOGS"/*.log >&2
      echo "The cluster did not start. This command still fails: $*" >&2
      return 1
    fi
    sleep 0.5
  done
}

nodes_are_schedulable() {
  [[ $(kubectl get nodes --output 'jsonpath={.items[*].spec}') =~ ^(\{\} ?)+$ ]]
}

# The end of the PID namespace would kill the containers too, but leave their cgroups behind.
clean_up() {
  disown -a
  kill -KILL "${pids[@]}" 2>/dev/null || true
  docker ps --all --quiet --filter label=pod | xargs --no-run-if-empty docker rm --force >/dev/null
}
trap clean_up EXIT

docker network create --subnet $pod_range --gateway $address \
  --opt com.docker.network.bridge.name=pods pods >/dev/null
ip route add $service_range dev pods
# Replies between pods must pass through netfilter, which reverses the translation of a ClusterIP.
# This setting belongs to the network namespace.
echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables

token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >"$state/tokens.csv"
openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=kubernetes \
  -addext "subjectAltName=IP:$address,DNS:kubernetes.default.svc" \
  -addext keyUsage=digitalSignature,keyCertSign \
  -keyout "$state/server.key" -out "$state/server.crt" 2>"$CLUSTER_LOGS/start.log"
install -m 600 /dev/stdin "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$address:6443", certificate-authority: "$state/server.crt"}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin, namespace: default}}]
current-context: test
END
cat >"$state/Corefile" <<END
cluster.local in-addr.arpa {
  bind $address
  errors
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $KUBECONFIG test
    pods insecure
    ttl 30
  }
  cache 30
  loadbalance
}
. {
  bind $address
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END
cat >"$state/resolv.conf" <<END
search default.svc.cluster.local svc.cluster.local cluster.local
nameserver $address
options ndots:5
END
# With systemd-resolved, the file is a link into /run, which with_docker.sh has replaced.
resolver=$(realpath -m /etc/resolv.conf)
[[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
mount --bind "$state/resolv.conf" "$resolver"

# The data is in the tmpfs /run, so that a busy disk cannot stall the API server.
start etcd etcd --data-dir /run/etcd --heartbeat-interval 500 --election-timeout 2500 \
  --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
start kube-apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 \
  --bind-address $address --advertise-address $address --service-cluster-ip-range $service_range \
  --tls-cert-file "$state/server.crt" --tls-private-key-file "$state/server.key" \
  --token-auth-file "$state/tokens.csv" --authorization-mode RBAC \
  --enable-admission-plugins PodSecurity --enable-priority-and-fairness=false \
  --service-account-issuer https://kubernetes.default.svc \
  --service-account-key-file "$state/server.key" --service-account-signing-key-file "$state/server.key"
wait_until kubectl get --raw /readyz

options=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
start kube-controller-manager kube-controller-manager "${options[@]}" \
  --root-ca-file "$state/server.crt" --service-account-private-key-file "$state/server.key" \
  --controllers '*,-persistentvolume-attach-detach-controller' --flex-volume-plugin-dir "$state/plugins"
start kube-scheduler kube-scheduler "${options[@]}"
start kubelet env NODE_ADDRESS=$address POD_RANGE=$pod_range API_URL=https://$address:6443 API_TOKEN="$token" \
  python3 "$here/kubelet_stand_in.py" "$state"
# The zeros keep kube-proxy from changing conntrack settings, some of which apply to the whole host.
start kube-proxy kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables \
  --hostname-override node-1 --cluster-cidr $pod_range --oom-score-adj 0 \
  --conntrack-max-per-core 0 --conntrack-min 0 \
  --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
start coredns coredns -conf "$state/Corefile"
wait_until kubectl get serviceaccount default
wait_until nodes_are_schedulable
wait_until kubectl --server https://kubernetes.default.svc get --raw /readyz # Through DNS and kube-proxy.

REAL_KUBECTL=$(command -v kubectl)
ln -s "$here/kubectl_wrapper.sh" "$state/bin/kubectl"
# The images are already in the engine that runs the pods, so `kind load` has nothing to do.
install /dev/stdin "$state/bin/kind" <<<'#!/bin/sh'
export REAL_KUBECTL PATH=$state/bin:$PATH KUBERNETES_TESTS=stand-in
declare -p PATH KUBERNETES_TESTS KUBECONFIG KUBECACHEDIR REAL_KUBECTL CLUSTER_LOGS DOCKER_{HOST,CONFIG,BUILDKIT} >/run/cluster.env
echo "The cluster is ready. Its logs are in $CLUSTER_LOGS." >&2

# Report a component's crash immediately, because the command may wait a long time for its pods.
(while check_components; do sleep 2; done) &
pids[monitor]=$!
code=0
"$@" || code=$?
kill "${pids[monitor]}" 2>/dev/null || true
unset 'pids[monitor]'
check_components
[ "$code" = 0 ] || exit "$code"
