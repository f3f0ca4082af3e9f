#!/usr/bin/env bash
# Run the tests. Other arguments go to pytest, and paths are relative to the repository's root.
# usage: test.sh [--full] [pytest arguments]
# Example: test.sh queue-py -k recovery
#
# The default is the quick suite. Without a path or -k, it leaves out the files that are listed in
# testkit/slow-tests.txt. --full adds browsers, third-party clients, the commands in the manuals and
# the long simulations.
#
# TEST_WORKERS is the number of test processes. The default is 3 on up to two cores, and otherwise 4.
# 0 runs all tests in one process, which --pdb and -s require.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

suite=quick
requirements=("${SERVICE_REQUIREMENTS[@]}" "$ROOT/testkit/requirements.txt")
# Remove --full from the arguments, and keep the others in order.
for argument in "$@"; do
  shift
  if [ "$argument" = --full ]; then suite=full; else set -- "$@" "$argument"; fi
done
[ "$suite" = quick ] || requirements+=("$ROOT/testkit/requirements-full.txt")

# pip would compile every installed module to bytecode, although the tests import only a few.
PIP_COMPILE=0 prepare "$VENV" "${requirements[@]}"
cd "$ROOT"
# The tests start hundreds of nodes. Without cached bytecode, each would compile its service again.
unset PYTHONDONTWRITEBYTECODE
# Each would also load the system's CA certificates, which only the long commands need.
[ -n "${LONG_COMMANDS:-}" ] || export SSL_CERT_FILE=/dev/null
# A third worker uses the time in which the others wait for nodes. A fourth needs another core.
workers=$(($(getconf _NPROCESSORS_ONLN) > 2 ? 4 : 3))
# Hypothesis's ci profile has fixed examples and no deadline, so a busy machine changes no result.
exec "$VENV/bin/python" -m testkit.supervisor \
  "$VENV/bin/python" -m pytest -q --durations=15 --durations-min=1 \
  -n "${TEST_WORKERS:-$workers}" --dist loadfile --no-loadscope-reorder --max-worker-restart=0 \
  -p testkit.ordering -p testkit.interrupts -p testkit.gc_pauses -p testkit.selection -p testkit.hangs \
  --hypothesis-profile=ci "--suite=$suite" --skip-slow "$@"
