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

# find_python: print the path of an interpreter that is recent enough and can create virtual
# environments. This needs only Python 3.8 or uv, with which it runs interpreter.py.
find_python() {
  local candidate directory python
  for candidate in ${PYTHON:+"$PYTHON"} python3 python3.{15..8} python; do
    # Inside the checkout, pyenv starts no Python if it lacks the one in .python-version.
    for directory in . /; do
      if python=$(cd "$directory" && "$candidate" -c \
        'import sys; print(sys.executable); sys.exit(sys.version_info < (3, 8))' 2>/dev/null); then
        "${python##*$'\n'}" "$SCRIPTS/interpreter.py" # A wrapper can print other lines first.
        return
      fi
    done
  done
  for candidate in uv "${HOME:-}/.local/bin/uv"; do
    if command -v "$candidate" >/dev/null; then
      echo "Found no Python 3.8 or newer. Getting one through uv." >&2
      "$candidate" run --no-project --python '>=3.8' python "$SCRIPTS/interpreter.py"
      return
    fi
  done
  die "Python 3.8 or newer is required, but none was found. Run this command, and then try again:
  curl -LsSf https://astral.sh/uv/install.sh | sh"
}

# python_for VENV: print the environment's interpreter. If that is too old or does not run, print the
# result of find_python.
python_for() {
  if "$1/bin/python" "$SCRIPTS/interpreter.py" --check >/dev/null 2>&1; then
    printf '%s\n' "$1/bin/python"
  else
    find_python
  fi
}

# prepare VENV FILE...: create the virtual environment VENV and install the requirements files.
# This returns quickly if the environment is up to date.
prepare() {
  local python
  python=$(python_for "$1") || exit 1
  "$python" "$SCRIPTS/environment.py" "$@"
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

# helper FILE ARGUMENT...: run a Python script from this directory. It needs no packages, so clusters
# can still be stopped if .venv has been deleted or has an old Python.
helper() {
  local python file=$1
  shift
  python=$(python_for "$VENV") || exit 1
  "$python" "$SCRIPTS/$file" "$@"
}

# nodes start|stop|list [SERVICE]: manage the clusters of this checkout.
nodes() {
  helper clusters.py "$@"
}
