#!/usr/bin/env bash
# Create a copy of a service with one bug for you to find and fix. This is the same as `make exercise`.
# usage: exercise.sh N [--check|--solution|--again] | --sheet
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

prepare "$VENV" "${SERVICE_REQUIREMENTS[@]}" "$ROOT/testkit/requirements.txt" >&2
cd "$ROOT"
exec "$VENV/bin/python" -m testkit.exercise --called=./scripts/exercise.sh "$@"
