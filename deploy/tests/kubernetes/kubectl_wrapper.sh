#!/usr/bin/env bash
# Replace the two kubectl commands that need a real kubelet. with_cluster.sh installs this as kubectl.
# Usage: kubectl exec [-i] [-n NAMESPACE] POD -- COMMAND...
#        kubectl logs [-n NAMESPACE] POD
set -euo pipefail
action=${1:-}
[[ $action == exec || $action == logs ]] || exec "$REAL_KUBECTL" "$@"
shift

pod=() options=()
while [ $# -gt 0 ] && [ "$1" != -- ]; do
  case $1 in
    -i | --stdin) options+=(--interactive) ;;
    *) pod+=("${1#pod/}") ;;
  esac
  shift
done
# kubelet_stand_in.py names each container after the UID of its pod.
container=$("$REAL_KUBECTL" get pod "${pod[@]}" --output 'jsonpath={.metadata.uid}')
exec docker "$action" "${options[@]}" "$container" "${@:2}"
