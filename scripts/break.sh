#!/usr/bin/env bash
# Break a cluster that start.sh started, and say what to watch for and where.
# usage: break.sh lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]
# For example: break.sh lock partition node1, then break.sh lock heal
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

helper faults.py "$@"
