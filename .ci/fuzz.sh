#!/usr/bin/env bash
# Run one fuzz target on the newest Python for which atheris has a wheel.
# usage: .ci/fuzz.sh TARGET [libFuzzer's flags] [FILE...]
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

FUZZ_PYTHON_VERSION=3.14
PYTHON_NAME=python$FUZZ_PYTHON_VERSION
COPY=$ROOT/.run/fuzz-checkout
ENVIRONMENT=$COPY/.run/venv-$FUZZ_PYTHON_VERSION

"$PYTHON_NAME" -c '' 2>/dev/null || retry from_conda "$PYTHON_NAME" "python=$FUZZ_PYTHON_VERSION"
PATH=$ROOT/.run/$PYTHON_NAME/bin:$PATH
"$PYTHON_NAME" -c '' 2>/dev/null || die "atheris needs $PYTHON_NAME: put it on the PATH, or $MICROMAMBA_REMEDY"

.ci/copy_for_python.sh $FUZZ_PYTHON_VERSION fuzz-checkout
mkdir -p .run/fuzz
ln -sfn ../../fuzz "$COPY/.run/fuzz"
"$PYTHON_NAME" "$COPY/scripts/environment.py" "$ENVIRONMENT" "$COPY"/*-py/requirements.txt \
  testkit/requirements.txt testkit/requirements-fuzz.txt
# The working directory stays the same, so that FILE can be relative. -P prevents imports from there.
PYTHONPATH=$COPY exec "$ENVIRONMENT/bin/python" -P -m testkit.fuzz "$@"
