#!/usr/bin/env bash
# Install Python for Windows below .run/wine, so that run.py can start it under Wine.
# usage: .ci/windows/install.sh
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
[ ! "$DLL" -nt .ci/windows/bcryptprimitives.c ] || exit 0
rm -rf .run/wine
retry micromamba create --quiet --yes --no-pyc --prefix "$PYTHON_HOME" --platform win-64 \
  --override-channels --channel conda-forge "python=$PYTHON_VERSION"
wineboot --init
wine reg add 'HKCU\Software\Wine' /v Version /d win10 /f
wineserver --wait
x86_64-w64-mingw32-gcc -Os -s -shared -o "$DLL" .ci/windows/bcryptprimitives.c -ladvapi32
