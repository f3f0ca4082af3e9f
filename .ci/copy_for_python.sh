#!/usr/bin/env bash
# Copy the working tree, and make the copy accept another version of Python.
# usage: .ci/copy_for_python.sh VERSION NAME
#
# This serves the checks that cannot run on the required Python, because a build or a wheel for it is
# missing. The copy is .run/NAME. Everything in it is replaced, except for its own .run directory.
# For Python 3.14, lazy imports become ordinary ones, and two names of 3.15 get stand-ins.
set -euo pipefail
version=${1:?usage: .ci/copy_for_python.sh VERSION NAME}
copy=.run/${2:?usage: .ci/copy_for_python.sh VERSION NAME}
cd "$(dirname "${BASH_SOURCE[0]}")/.."

mkdir -p "$copy/.run"
find "$copy" -mindepth 1 -maxdepth 1 ! -name .run -exec rm -rf {} +
comm -z -23 <(git ls-files -z --cached --others --exclude-standard | sort -zu) <(git ls-files -z --deleted | sort -z) |
  tar --create --null --files-from - | tar --extract --directory "$copy"

required=$(<.python-version)
git grep -lz '^MIN_PYTHON = ' -- '*.py' | (
  cd "$copy"
  xargs -0 sed -i "s/^MIN_PYTHON = .*/MIN_PYTHON = (${version/./, })/"
  sed -i "/^requires-python = \|^aiosignal==0+python/s/$required/$version/g" \
    pyproject.toml ./*/pyproject.toml ./*-py/requirements.txt
  echo "$version" >.python-version
)
if [ "${version#3.}" -lt 15 ]; then
  find "$copy" -name .run -prune -o -name '*.py' -exec sed -Ei 's/^( *)lazy (import|from) /\1\2 /' {} +
  # Every package imports one of these files first.
  git grep -l '^MIN_PYTHON = ' -- '*/__init__.py' | while read -r file; do
    cat >>"$copy/$file" <<'PYTHON'
import builtins, typing
vars(builtins).setdefault("frozendict", type("frozendict", (dict,), {"__module__": "builtins"}))
typing.TypeForm = type
PYTHON
  done
fi
