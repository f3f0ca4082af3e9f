#!/usr/bin/env bash
# Run a command with a private Docker Engine, in namespaces that have no outside network.
# Usage: with_docker.sh DIRECTORY COMMAND...
#
# DIRECTORY comes from create_machine_root.sh. Two stand-in images are built from it: the services'
# base image with conda-forge's Python, and the Prometheus image with Debian's Prometheus.
#
# This needs root, Debian's docker.io and prometheus, and version 2 or later of docker-compose on the
# PATH. All containers, images and processes end with the command.
set -euo pipefail
: "${2:?usage: with_docker.sh DIRECTORY COMMAND...}"

if [ -z "${PRIVATE_DOCKER_STATE:-}" ]; then
  state=$(mktemp -d)
  trap 'rm -rf "$state"' EXIT
  PRIVATE_DOCKER_STATE=$state unshare --net --mount --pid --fork --kill-child --mount-proc "$0" "$@"
  exit
fi
state=$PRIVATE_DOCKER_STATE root=$1
shift
repository=$(dirname "${BASH_SOURCE[0]}")/../..

ip link set lo up
mount -t tmpfs none /run # This hides the sockets of the machine's own engine, if it has one.
unset DOCKER_CONTEXT
export DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$state/client
export DOCKER_BUILDKIT=0 # Debian 12 has no buildx plugin.
mkdir -p "$DOCKER_CONFIG/cli-plugins"
ln -s "$(command -v docker-compose)" "$DOCKER_CONFIG/cli-plugins/"
echo '{}' >"$state/daemon.json"
# With a relative parent, the containers stay within the resource limits of this process.
dockerd --config-file "$state/daemon.json" --data-root "$state/engine" \
  --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent docker-tests >"$state/engine.log" 2>&1 &
if ! timeout 60 sh -c 'until docker info >/dev/null 2>&1; do sleep 0.5; done'; then
  cat "$state/engine.log" >&2
  exit 1
fi

tar -C "$root" -c . | docker import - machine-root
docker build --quiet --tag "$(sed -n 's/^FROM //p' "$repository/queue-py/deploy/Containerfile")" - <<END
FROM machine-root
RUN micromamba create --quiet --yes --prefix /opt/python --channel conda-forge python=$(<"$repository/.python-version")
RUN /opt/python/bin/python -m venv /usr/local
END
install -D /usr/bin/prometheus "$state/prometheus/prometheus"
docker build --quiet --tag "$(grep -o 'docker.io/prom/prometheus:.*' "$repository/compose.yaml")" \
  --file - "$state/prometheus" <<END
FROM machine-root
COPY prometheus /usr/bin/
RUN install -d -o nobody /prometheus
USER nobody
CMD ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]
END
"$@"
