#!/usr/bin/env bash
# Write part of a protocol yourself, in a copy of the real service. This is the same as `make lab`.
# usage: lab.sh [N [check [--debug] [--no_browser] | export | grade DIRECTORY_OR_ZIP]]
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

prepare "$VENV" "${SERVICE_REQUIREMENTS[@]}" >&2
caller_directory=$PWD
cd "$ROOT"
exec "$VENV/bin/python" -m testkit.labs "--called=$0" "--called_in=$caller_directory" "$@"
