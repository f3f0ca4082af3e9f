#!/usr/bin/env bash
# Create .run/arm64/env, an environment whose Python is conda-forge's for ARM64 and runs under QEMU.
# usage: .ci/install_arm64.sh
#
# This needs Debian 12 on x86-64 and micromamba, but not root. It only unpacks packages below
# .run/arm64, and registers no binfmt handler. If something is missing, it prints the remedy and exits
# with 3.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

TARGET=$ROOT/.run/arm64
PYTHON_NAME=python$PYTHON_VERSION
INTERPRETER=$TARGET/python/bin/$PYTHON_NAME

# apt_for ARCHITECTURE ARGUMENT...: run apt-get with its own state, in which nothing is installed.
apt_for() {
  local architecture=$1 state=$TARGET/apt-$1
  shift
  mkdir -p "$state"/{lists,archives}/partial
  : >"$state/status"
  apt-get -q -y -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture" \
    -o "Dir::State::Lists=$state/lists" -o "Dir::State::status=$state/status" -o "Dir::Cache=$state" \
    -o "APT::Sandbox::User=$(id -un)" "$@"
}

# unpack ARCHITECTURE PACKAGE...: unpack packages and their dependencies.
unpack() {
  local architecture=$1 file
  shift
  retry apt_for "$architecture" update
  retry apt_for "$architecture" install --download-only --no-install-recommends "$@"
  for file in "$TARGET/apt-$architecture"/archives/*.deb; do dpkg -x "$file" "$TARGET"; done
}

if [ "$(uname -m)" != x86_64 ] || ! grep -qs '^12\.' /etc/debian_version; then
  unavailable "the emulation of ARM64 needs Debian 12 on x86-64"
fi
command -v micromamba >/dev/null || unavailable "$MICROMAMBA_REMEDY"
if [ ! -x "$TARGET/env/bin/python" ] || [ ! -x "$INTERPRETER" ]; then
  rm -rf "$TARGET"
  unpack arm64 libc6 libstdc++6
  unpack amd64 qemu-user-static
  retry micromamba create --quiet --yes --no-pyc --prefix "$TARGET/python" --platform linux-aarch64 \
    --override-channels --channel conda-forge "python=$PYTHON_VERSION"
  mkdir -p "$TARGET/env/bin"
  echo "home = $TARGET/python/bin" >"$TARGET/env/pyvenv.cfg"
  # With -0, this wrapper becomes sys.executable, so child processes are emulated too.
  # shellcheck disable=SC2016  # The wrapper expands these variables.
  printf '#!/bin/bash\nexec %q -L %q -0 "$0" %q "$@"\n' \
    "$TARGET/usr/bin/qemu-aarch64-static" "$TARGET" "$INTERPRETER" |
    install /dev/stdin "$TARGET/env/bin/python"
fi

arguments=()
for file in "${SERVICE_REQUIREMENTS[@]}"; do arguments+=(-r "$file"); done
rm -rf "$TARGET/env/lib"
retry "$VENV/bin/python" -m pip install --quiet --target "$TARGET/env/lib/$PYTHON_NAME/site-packages" \
  --python-version "$PYTHON_VERSION" --only-binary=:all: \
  --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 "${arguments[@]}"
