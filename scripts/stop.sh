#!/usr/bin/env bash
# Stop the nodes that start.sh started. Their data is kept in .run/<service>/data.
# usage: stop.sh [all|lock|queue|cache|secure]
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

parse_arguments stop.sh "" "$@"
nodes stop "$SERVICE"
