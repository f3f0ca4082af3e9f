#!/usr/bin/env bash
# A copy of a service with one mistake in it, to be found and mended; `make exercise` without make.
# usage: exercise.sh N [--check|--solution|--again] | --sheet
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

prepare "$VENV" "${SERVICE_REQUIREMENTS[@]}" "$ROOT/testkit/requirements.txt" >&2
cd "$ROOT"
exec "$VENV/bin/python" -m testkit.exercise --called=./scripts/exercise.sh "$@"
