#!/usr/bin/env bash
# Start one cluster or all four in the background, wait until each node is ready, and say where they are.
# usage: start.sh [all|lock|queue|cache|secure] [--classroom]
# --classroom: in slow motion, with every step in the log (docs/classroom.md).
# PYTHON=… chooses the interpreter, PORT_BASE=… moves the ports (8000), START_TIMEOUT=… seconds to wait (60).
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# shellcheck disable=SC2034  # read by service_argument
OPTIONS=" [--classroom]"
CLASSROOM=""
WORDS=()
for word in "$@"; do
  if [ "$word" = --classroom ]; then CLASSROOM=1; else WORDS+=("$word"); fi
done
service_argument start.sh ${WORDS[@]+"${WORDS[@]}"}
prepare "$VENV" "${SERVICE_REQUIREMENTS[@]}"
nodes start "$SERVICE" ${CLASSROOM:+--classroom}
