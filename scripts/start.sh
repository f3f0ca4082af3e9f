#!/usr/bin/env bash
# Start one cluster or all four in the background, wait until every node is ready, and print the URLs.
# usage: start.sh [all|lock|queue|cache|secure] [--classroom]
#   --classroom    Run in slow motion and log every step (see docs/classroom.md).
# Environment variables:
#   PYTHON         The interpreter with which .venv is created.
#   PORT_BASE      The first HTTP port. Default: 8000.
#   START_TIMEOUT  Seconds to wait for the nodes. Default: 60.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

parse_arguments start.sh --classroom "$@"
prepare_service "$SERVICE"
nodes start "$SERVICE" ${SWITCH:+"$SWITCH"}
