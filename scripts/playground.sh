#!/usr/bin/env bash
# Drive the protocols by clicking in a browser. This is the same as `make playground`.
# usage: playground.sh [--port N]
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

prepare "$VENV" "${SERVICE_REQUIREMENTS[@]}" >&2
cd "$ROOT"
exec "$VENV/bin/python" -m testkit.playground "$@"
