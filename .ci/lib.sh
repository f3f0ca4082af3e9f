# shellcheck shell=bash
# Functions and variables that the gate (.ci/run) and the release run (.ci/release) share.
#
# Both install missing tools, with apt if they run as root and from conda-forge if micromamba is
# installed. They stop all clusters on exit. Their exit code is that of the first step that fails. At
# the end, they list the steps that they have skipped, each with its remedy.
#
# TEST_WORKERS    Number of test processes. See scripts/test.sh.
# PYTHON          Interpreter for a new .venv. Default: the system's, or conda-forge's.
# PORT_BASE       First port of the clusters.
# CI_BASE         A commit that has passed, such as origin/main. Some slow checks are then skipped
#                 unless their files differ from it. Default: none, so that all checks run.
# CI_AUDIT        Set to "required" to fail if the audit of the dependencies has to be skipped.

# shellcheck source-path=SCRIPTDIR source=../scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"
cd "$ROOT" || exit 1

# Randomized tests use fixed seeds in CI, so that a failure points to a change in the code.
export CI=true CHAOS_SEED=${CHAOS_SEED:-1}
# Compile only the modules that are imported, and each of them only once.
export PIP_COMPILE=0
unset PYTHONDONTWRITEBYTECODE
FULL_REQUIREMENTS=("${SERVICE_REQUIREMENTS[@]}" testkit/requirements.txt testkit/requirements-full.txt)
PYTHON_VERSION=$(<.python-version)
NODEJS_VERSION=$(<.node-version)
# Programs without which some tests are skipped, each with its Debian packages.
OPTIONAL_TOOLS=(nft:nftables promtool:prometheus ip:iproute2 redis-server:redis-server nginx:nginx
  haproxy:haproxy "cc:gcc libc6-dev" faketime:faketime sslscan:sslscan
  "chromium-headless-shell:chromium-headless-shell fonts-dejavu-core")
MICROMAMBA_REMEDY="install micromamba (https://mamba.readthedocs.io), so that CI can use conda-forge"
UNAVAILABLE=3 # The exit code of an installer that lacks a prerequisite.
background_pid=""

# timed COMMAND...: run a command and print its duration.
timed() {
  local started=$SECONDS
  printf '\n### %s\n' "$*"
  "$@"
  printf '### done in %s s: %s\n' "$((SECONDS - started))" "$*"
}

# step COMMAND...: run a check and record it in PASSED_LOG, unless that file lists it already.
# Installations use `timed` instead, so that a resumed run picks up changed requirements.
step() {
  if cut -d ' ' -f 2- "$PASSED_LOG" | grep -qxF -- "$*"; then
    printf '\n### passed earlier: %s\n' "$*"
  else
    timed "$@"
    printf '%s %s\n' "$REVISION" "$*" >>"$PASSED_LOG"
  fi
}

# skip STEP REMEDY: record a step that cannot run on this machine.
skip() {
  printf '### skipped %s: %s\n' "$1" "$2" | tee -a "$SKIPPED_LOG"
}

# unavailable REMEDY: end an installer that cannot work on this machine.
unavailable() {
  printf 'unavailable: %s\n' "$1" >&2
  exit $UNAVAILABLE
}

# install_platform NAME INSTALLER: run an installer, and record a skip if it is unavailable.
install_platform() {
  local code=0 log=${SKIPPED_LOG%/*}/$1.log
  "$2" >"$log" 2>&1 || code=$?
  cat "$log"
  [ "$code" = $UNAVAILABLE ] || return "$code"
  skip "the tests on $1" "$(sed -n 's/^unavailable: //p' "$log")"
}

# is_skipped STEP: succeed if this run has recorded a skip of the step.
is_skipped() {
  grep -qF "### skipped $1: " "$SKIPPED_LOG"
}

# has_changed PATHSPEC...: succeed if a matching file differs from CI_BASE, or if that is not set.
has_changed() {
  [ -z "${CI_BASE:-}" ] || ! git diff --quiet "$CI_BASE" -- "$@" ||
    [ -n "$(git ls-files --others --exclude-standard -- "$@")" ]
}

# select_gate_tests: set the array `gate_tests` to the entries of gate-tests.txt, without those of the
# unaffected services. A service is affected by its own files, and by every shared file except Markdown.
select_gate_tests() {
  local service unaffected=()
  for service in *-py; do
    if ! has_changed "$service" && ! has_changed . ':!*-py/*' ':!*.md'; then
      skip "the full tests of $service" "unset CI_BASE"
      unaffected+=(-e "\|^$service/|d")
    fi
  done
  # shellcheck disable=SC2034,SC2207  # .ci/run uses the array, and each word is a path.
  gate_tests=($(sed -e 's/#.*//' ${unaffected[@]+"${unaffected[@]}"} .ci/gate-tests.txt))
}

# in_background FUNCTION [ARGUMENT...]: start a function in a process group of its own, and collect its output.
in_background() {
  set -m
  "$@" >"$BACKGROUND_LOG" 2>&1 </dev/null &
  background_pid=$!
  set +m
}

# Wait for the background function, if there is one, print its output and return its exit code.
finish_background() {
  local code=0
  [ -n "$background_pid" ] || return 0
  wait "$background_pid" || code=$?
  background_pid=""
  cat "$BACKGROUND_LOG"
  return "$code"
}

retry() {
  local attempt
  for attempt in 1 2 3; do
    if "$@"; then return 0; fi
    echo "attempt $attempt of 3 failed: $*" >&2
    sleep "$((attempt * 5))"
  done
  return 1
}

can_install_packages() {
  [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null
}

install_tools() {
  local tool entry packages missing=()
  for tool in shellcheck curl openssl make; do
    command -v "$tool" >/dev/null || missing+=("$tool")
  done
  can_install_packages || [ ${#missing[@]} = 0 ] || die "install these tools first: ${missing[*]}"
  for entry in "${OPTIONAL_TOOLS[@]}"; do
    tool=${entry%%:*}
    read -ra packages <<<"${entry#*:}"
    if command -v "$tool" >/dev/null; then
      continue
    elif can_install_packages; then
      missing+=("${packages[@]}")
    else
      skip "the tests with $tool" "install Debian's ${packages[*]}, or run this as root"
    fi
  done
  [ ${#missing[@]} = 0 ] || install_without_services "${missing[@]}"
  select_nodejs
}

# is_current_nodejs PROGRAM: succeed if the program is Node.js in the required version or a newer one.
is_current_nodejs() {
  [[ $("$1" --version 2>/dev/null) =~ ^v([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge "$NODEJS_VERSION" ]
}

# Select conda-forge's Node.js, unless the machine has the required version and npm. Debian's is too
# old. The documentation site only downloads packages, so the npm of any version can build it.
select_nodejs() {
  local remedy="install Node.js $NODEJS_VERSION with npm, or $MICROMAMBA_REMEDY"
  if is_current_nodejs node && command -v npm >/dev/null; then return; fi
  is_current_nodejs .run/node/bin/node || rm -rf .run/node
  retry from_conda node "nodejs=$NODEJS_VERSION"
  [ ! -d .run/node ] || PATH=$ROOT/.run/node/bin:$PATH
  command -v npm >/dev/null || die "the documentation site needs npm: $remedy"
  is_current_nodejs node || skip "the tests with Node.js" "$remedy"
}

# Debian starts a server when it installs the package, unless policy-rc.d forbids that. The tests
# start their own servers. An existing policy is left as it is.
install_without_services() (
  policy=/usr/sbin/policy-rc.d
  if [ ! -e "$policy" ]; then
    trap 'rm -f "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
  fi
  export DEBIAN_FRONTEND=noninteractive
  retry apt-get update -q
  retry apt-get install -q -y --no-install-recommends "$@"
)

# from_conda PROGRAM PACKAGE: install .run/PROGRAM/bin/PROGRAM from conda-forge, if micromamba is there.
from_conda() {
  if [ ! -x ".run/$1/bin/$1" ] && command -v micromamba >/dev/null; then
    rm -rf ".run/$1" # An interrupted installation leaves a partial directory.
    micromamba create --quiet --yes --no-pyc --prefix "$ROOT/.run/$1" --override-channels --channel conda-forge "$2"
  fi
}

# add_program PROGRAM PACKAGE: put a program from conda-forge on the PATH, unless it is there already.
add_program() {
  command -v "$1" >/dev/null || timed retry from_conda "$1" "$2"
  PATH=$PATH:$ROOT/.run/$1/bin
  command -v "$1" >/dev/null || skip "the tests with $1" "install $1, or $MICROMAMBA_REMEDY"
}

# preinstall VENV PYTHON FILE...: create an environment if necessary, and fill it with uv. This only
# saves time. pip checks the environment afterward, and installs whatever is missing.
preinstall() {
  local environment=$1 python=$2 file arguments=() uv=(.run/uv/bin/uv --quiet --no-python-downloads)
  shift 2
  for file in "$@"; do arguments+=(-r "$file"); done
  { [ -d "$environment" ] || "${uv[@]}" venv --no-project --seed --python "$(command -v "$python")" "$environment"; } &&
    "${uv[@]}" pip install --python "$environment" "${arguments[@]}" ||
    echo "uv could not fill $environment, so pip will"
}

# Select conda-forge's Python, unless the machine has an optimized build of the required version. The
# tests are limited by CPU time, and a build without optimizations, such as pyenv's default, needs
# about a quarter more of it. Without micromamba, the scripts find or download a Python as usual.
select_python() {
  local name=python$PYTHON_VERSION
  if [ -z "${PYTHON:-}" ] && [[ $("$name" -m sysconfig 2>/dev/null) != *--enable-optimizations* ]]; then
    retry from_conda "$name" "python=$PYTHON_VERSION"
    [ ! -d ".run/$name" ] || PATH=$ROOT/.run/$name/bin:$PATH
  fi
}

create_test_environment() {
  preinstall "$VENV" "$(find_python)" "${SERVICE_REQUIREMENTS[@]}" testkit/requirements.txt
}

# Give the calling background function only the CPU time that the tests leave unused.
lower_priority() {
  renice -n 19 -p "$(exec sh -c 'echo $PPID')" >/dev/null
}

# audit_dependencies COMMAND...: run the audit, and record a skip if it could not check every pin.
# This is no `step`, so that a resumed run reports the skip again.
audit_dependencies() {
  local code=0
  CI_AUDIT=required "$@" || code=$?
  if [ "$code" = 3 ] && [ "${CI_AUDIT:-}" != required ]; then
    skip "the audit of the dependencies" "pip-audit could not look up every pin, so allow it to reach PyPI"
  else
    return "$code"
  fi
}

lint() {
  local target
  timed preinstall .run/lint "$VENV/bin/python" "${FULL_REQUIREMENTS[@]}" .ci/requirements.txt docs/site/requirements.txt
  for target in style types layers shell; do step make "$target"; done
  timed audit_dependencies .run/lint/bin/python .ci/vulnerabilities.py
  add_program actionlint actionlint=1.7.12
  if command -v actionlint >/dev/null; then step make workflows; fi
}

check_slow_files() {
  # shellcheck disable=SC2046  # Each word is a path.
  ./scripts/test.sh -m "not full" $(sed 's/#.*//' testkit/slow-tests.txt)
}

# Run the README's test command and the files that it leaves out. Then install the packages of the
# `full` tests.
run_quick_suite() {
  step ./scripts/test.sh
  step check_slow_files
  kill -0 "$background_pid" 2>/dev/null || finish_background # Report a failed linter early.
  timed preinstall "$VENV" "$VENV/bin/python" "${FULL_REQUIREMENTS[@]}"
}

check_walkthrough() {
  local running
  # The walkthrough retries no request, so a stall on a busy machine must not cause an election.
  LOCK_MANAGER_ELECTION_TIMEOUT_MS=2000 ./scripts/start.sh all
  ./scripts/demo.sh all
  ./scripts/stop.sh all
  running=$(nodes list all)
  [ -z "$running" ] || die "still running: $running"
}

clean_up() {
  local code=$?
  trap - EXIT
  if [ -n "$background_pid" ] && kill -TERM -- "-$background_pid" 2>/dev/null; then
    wait "$background_pid" || true
  fi
  [ ! -x "$VENV/bin/python" ] || nodes stop all >/dev/null
  exit "$code"
}

# open_logs DIRECTORY: keep the logs of this run in DIRECTORY, and continue its PASSED_LOG.
open_logs() {
  mkdir -p "$1"
  BACKGROUND_LOG=$1/background.log SKIPPED_LOG=$1/skipped.log PASSED_LOG=$1/passed.log
  REVISION=$(git describe --always --dirty --exclude '*')
  : >"$SKIPPED_LOG"
  touch "$PASSED_LOG"
  earlier_steps=$(cat "$PASSED_LOG")
}

# Install the tools and the test environment.
set_up() {
  trap clean_up EXIT
  trap 'exit 130' INT TERM
  [ "$(git rev-parse --is-shallow-repository)" = false ] ||
    die "the upgrade tests need the whole git history: run git fetch --unshallow"
  [ -z "${CI_BASE:-}" ] || git rev-parse --quiet --verify "$CI_BASE^{commit}" >/dev/null ||
    die "CI_BASE=$CI_BASE is not a commit: fetch it, or unset the variable"
  timed install_tools
  timed select_python
  timed prepare .run/uv .ci/requirements-uv.txt
  timed create_test_environment
  add_program helm kubernetes-helm=4.2.0
  add_program pwsh powershell=7.6.6
}

print_summary() {
  printf '\n### passed in %s s, with %d steps skipped\n' "$SECONDS" "$(wc -l <"$SKIPPED_LOG")"
  cat "$SKIPPED_LOG"
  [ -z "$earlier_steps" ] ||
    printf '### This run was resumed. These steps passed earlier, on these revisions:\n%s\n' "$earlier_steps"
}
