#!/usr/bin/env bash
# Install Python for Windows below .run/wine, so that run.py can start it under Wine.
# usage: .ci/windows/install.sh
#
# The Python is conda-forge's newest build up to the required version. It may be older, so programs
# run in a copy of the working tree that accepts it. Run this script again to update that copy.
#
# This needs Debian on x86-64 and micromamba. Only the installation of Wine and MinGW needs root.
# If something is missing, the script prints the remedy and exits with 3.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=../lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

export WINEPREFIX=$ROOT/.run/wine/prefix WINEDEBUG=-all
PYTHON_HOME=$ROOT/.run/wine/python
DLL=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll

[ "$(uname -m)" = x86_64 ] || unavailable "Python for Windows needs an x86-64 machine"
command -v micromamba >/dev/null || unavailable "$MICROMAMBA_REMEDY"
# Wine needs a page at a fixed address. Unless its preloader reserves that page, Linux occasionally
# puts a new process's heap there, and CreateProcess fails with WinError 1359.
if ! { command -v wine && command -v x86_64-w64-mingw32-gcc; } >/dev/null ||
  [ ! -x /usr/lib/wine/wine64-preloader ]; then
  packages=(wine wine64 wine64-preloader gcc-mingw-w64-x86-64-win32)
  can_install_packages || unavailable "install Debian's packages ${packages[*]}"
  install_without_services "${packages[@]}"
fi

# The DLL is built last, so a missing one also reveals an interrupted installation.
if [ .ci/windows/bcryptprimitives.c -nt "$DLL" ] || [ .python-version -nt "$DLL" ]; then
  rm -rf .run/wine
  retry micromamba create --quiet --yes --no-pyc --prefix "$PYTHON_HOME" --platform win-64 \
    --override-channels --channel conda-forge "python<$PYTHON_VERSION|$PYTHON_VERSION.*"
  wineboot --init
  wine reg add 'HKCU\Software\Wine' /v Version /d win10 /f
  wineserver --wait
  x86_64-w64-mingw32-gcc -Os -s -shared -o "$DLL" .ci/windows/bcryptprimitives.c -ladvapi32
fi

cp .ci/windows/sitecustomize.py "$PYTHON_HOME/Lib"
version=$(sed -n 's/^#define PY_VERSION  *"\([0-9]*\.[0-9]*\).*/\1/p' "$PYTHON_HOME/include/patchlevel.h")
.ci/copy_for_python.sh "$version" wine/checkout
# Wine has no git, so its tests use the earlier releases that the tests on Linux have extracted.
mkdir -p .run/released
ln -sfn ../../../released .run/wine/checkout/.run/released
echo "Python $version for Windows runs in .run/wine/checkout"
