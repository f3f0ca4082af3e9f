#!/usr/bin/env bash
# Create the Debian root that test_machines.py boots. Run this as root on Debian 12 or later.
# Usage: create_machine_root.sh DIRECTORY
set -euo pipefail
root=${1:?usage: create_machine_root.sh DIRECTORY}
repository=$(dirname "${BASH_SOURCE[0]}")/../..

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
version=$(chroot "$root" /usr/bin/python3 -c 'import platform; print(platform.python_version())')
requirements=()
for file in "$repository"/*-py/requirements.txt; do requirements+=(--requirement "$file"); done
python3 -m pip download --quiet --disable-pip-version-check --only-binary :all: \
  --python-version "$version" --dest "$root/wheels" setuptools wheel "${requirements[@]}"
