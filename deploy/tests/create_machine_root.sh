#!/usr/bin/env bash
# Create the Debian root that test_machines.py boots.
# Usage: create_machine_root.sh DIRECTORY
#
# Run this as root on Debian 12 or later, with micromamba on the PATH. The root has only Debian's own
# Python. Its micromamba installs the required one from a local cache, and its pip uses local wheels.
set -euo pipefail
root=${1:?usage: create_machine_root.sh DIRECTORY}
# shellcheck source-path=SCRIPTDIR source=../../scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"
micromamba=$(type -P micromamba) || die "install micromamba (https://mamba.readthedocs.io) first"

if [ ! -e "$root/etc/pip.conf" ]; then
  suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  # shellcheck disable=SC2016 # apt expands this.
  mirror=$(apt-get indextargets --format='$(REPO_URI)' "Origin: Debian" "Codename: $suite" | sed -n 1p)
  debootstrap --variant=minbase \
    --include=systemd,systemd-sysv,dbus,iproute2,openssh-server,sudo,openssl,curl,python3-venv \
    "$suite" "$root" "$mirror"
  chroot "$root" useradd --create-home --shell /bin/bash ops
  echo 'ops ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/ops"
  chroot "$root" runuser -l ops -c 'mkdir -m 700 ~/.ssh && ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/id_ed25519'
  cp -p "$root/home/ops/.ssh/id_ed25519.pub" "$root/home/ops/.ssh/authorized_keys"
  echo "* $(cat "$root/etc/ssh/ssh_host_ed25519_key.pub")" >"$root/etc/ssh/ssh_known_hosts"
  : >"$root/etc/resolv.conf"
  printf '[global]\nno-index = true\nfind-links = /wheels\n' >"$root/etc/pip.conf"
fi

# The machines have no outside network.
version=$(<"$ROOT/.python-version")
install "$micromamba" "$root/usr/local/bin/micromamba"
install -D -m 644 /dev/stdin "$root/etc/conda/.condarc" <<<'{offline: true, pkgs_dirs: [/conda]}'
downloads=$(mktemp -d)
trap 'rm -rf "$downloads"' EXIT
CONDA_PKGS_DIRS=$downloads micromamba create --quiet --yes --download-only --prefix "$downloads/unused" \
  --override-channels --channel conda-forge "python=$version"
# Offline, micromamba finds only the unpacked packages at the top of its cache.
rm -rf "$root/conda"
mkdir "$root/conda"
find "$downloads" -type d -exec test -f {}/info/repodata_record.json \; -prune -exec cp -a {} "$root/conda" \;

requirements=()
for file in "${SERVICE_REQUIREMENTS[@]}"; do requirements+=(--requirement "$file"); done
"$(python_for "$VENV")" -m pip download --quiet --disable-pip-version-check --only-binary :all: \
  --python-version "$version" --dest "$root/wheels" setuptools wheel "${requirements[@]}"
