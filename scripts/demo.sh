#!/usr/bin/env bash
# Run the walkthrough with curl and check every response. Exit with 1 at the first unexpected one.
# Clusters that are not running are started first and stopped at the end.
# usage: demo.sh [all|lock|queue|cache|secure] [--stay]
#   --stay  Afterward, generate load until Ctrl-C, so that the dashboards have something to show.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

parse_arguments demo.sh --stay "$@"
prepare_service "$SERVICE"
exec "$VENV/bin/python" "$SCRIPTS/demo.py" "$SERVICE" ${SWITCH:+"$SWITCH"}
