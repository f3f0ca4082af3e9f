# shellcheck shell=bash
# Functions and variables shared by the bash scripts in this directory. lib.ps1 is the PowerShell
# equivalent. This file must work in bash 3.2, which macOS still ships.

unset CDPATH
SCRIPTS=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
ROOT=$(dirname "$SCRIPTS")
VENV=$ROOT/.venv
SERVICE_NAMES="lock queue cache secure"
# In the order of SERVICE_NAMES.
SERVICE_REQUIREMENTS=(
  "$ROOT/distributed-lock-py/requirements.txt"
  "$ROOT/queue-py/requirements.txt"
  "$ROOT/cache-py/requirements.txt"
  "$ROOT/secure-app-py/requirements.txt"
)

# die MESSAGE...: print an error message and exit with 1.
die() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# parse_arguments SCRIPT OPTION ARGUMENT...: parse a command line of the form [SERVICE] [OPTION].
# OPTION is the one option that the script accepts, or "" if it has none. This function sets SERVICE
# (default: all). It sets SWITCH to OPTION if the option was given, and to "" otherwise. For invalid
# arguments, it prints the usage and exits with 2.
parse_arguments() {
  local script=$1 option=$2 usage argument count=0
  shift 2
  usage="usage: $script [all|${SERVICE_NAMES// /|}]${option:+ [$option]}"
  SERVICE=all SWITCH=""
  for argument in "$@"; do
    if [ -n "$option" ] && [ "$argument" = "$option" ]; then
      # shellcheck disable=SC2034  # Used by the scripts that source this file.
      SWITCH=$option
    else
      count=$((count + 1))
      [ "$count" -gt 1 ] || SERVICE=${argument:-all}
    fi
  done
  case $SERVICE in -h | --help)
    printf '%s\n' "$usage"
    exit 0
    ;;
  esac
  case " all $SERVICE_NAMES " in
    *" $SERVICE "*) [ "$count" -gt 1 ] || return 0 ;;
    *) printf 'error: unknown service "%s"\n' "$SERVICE" >&2 ;;
  esac
  printf '%s\n' "$usage" >&2
  exit 2
}

# find_python: print the name of an interpreter that is recent enough and can create virtual
# environments. If PYTHON is set, no other interpreter is tried.
find_python() {
  local candidate verdict candidates_tried=""
  for candidate in ${PYTHON:+"$PYTHON"} python3 python3.15 python3.14 python3.13 python3.12 python3.11 python; do
    command -v "$candidate" >/dev/null 2>&1 || [ "$candidate" = "${PYTHON:-}" ] || continue
    verdict=$("$candidate" -c 'import sys
verdict = "ok"
if sys.version_info < (3, 11):
    verdict = "is too old"
else:
    try:
        import ensurepip, venv
    except ImportError:
        verdict = "has no venv module (Debian, Ubuntu: apt-get install python3-venv)"
print("%d.%d %s" % (sys.version_info[0], sys.version_info[1], verdict))' 2>/dev/null) ||
      verdict="does not run"
    case $verdict in
      *" ok")
        printf '%s\n' "$candidate"
        return 0
        ;;
    esac
    candidates_tried="$candidates_tried
  $candidate: $verdict"
    [ "$candidate" != "${PYTHON:-}" ] || break
  done
  {
    printf 'error: Python 3.11 or newer is required (older versions have reached end of life). Found:%s\n' \
      "${candidates_tried:- no Python at all}"
    printf 'Install one (https://www.python.org/downloads/), or select one: PYTHON=/path/to/python3.12 %s\n' "$0"
  } >&2
  return 1
}

# prepare VENV FILE...: create the virtual environment VENV and install the requirements files.
# This returns quickly if the environment is up to date.
prepare() {
  local venv=$1 python
  shift
  python=$venv/bin/python
  # Search for a system Python only if the environment has no working interpreter.
  if ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
    python=$(find_python) || exit 1
  fi
  "$python" "$SCRIPTS/environment.py" "$venv" "$@"
}

# prepare_service SERVICE: install the requirements of one service, or of "all", into .venv.
prepare_service() {
  local name index=0 files=()
  for name in $SERVICE_NAMES; do
    case $1 in all | "$name") files+=("${SERVICE_REQUIREMENTS[index]}") ;; esac
    index=$((index + 1))
  done
  prepare "$VENV" "${files[@]}"
}

# helper FILE ARGUMENT...: run a Python script from this directory. If .venv is missing, a system
# Python is used, so that clusters can still be stopped after the environment has been deleted.
helper() {
  local python=$VENV/bin/python file=$1
  shift
  [ -x "$python" ] || python=$(find_python) || exit 1
  "$python" "$SCRIPTS/$file" "$@"
}

# nodes start|stop|list [SERVICE]: manage the clusters of this checkout.
nodes() {
  helper clusters.py "$@"
}
