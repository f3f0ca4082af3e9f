#!/usr/bin/env bash
# Inject a fault into a cluster that start.sh started, and print what to watch for.
# usage: break.sh lock|queue|cache|secure partition|pause|kill|slow|heal [NODE] [MS]
# Example: run `break.sh lock partition node1`, and later `break.sh lock heal`.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

helper faults.py "$@"
