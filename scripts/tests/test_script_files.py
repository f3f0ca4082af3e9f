"""Static checks of the bash scripts, and of the make target that lints them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.tests.sandbox import ROOT, SCRIPTS

BASH_SCRIPTS = [*sorted(SCRIPTS.glob("*.sh")), ROOT / ".ci/run", ROOT / ".ci/release"]


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no executable bit")
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="a ZIP file may have lost the bits")
@pytest.mark.parametrize("path", BASH_SCRIPTS, ids=lambda path: path.name)
def test_script_is_executable(path: Path) -> None:
    if path.name != "lib.sh":
        assert path.stat().st_mode & 0o111


@pytest.mark.skipif(sys.platform == "win32" or not shutil.which("make"), reason="requires make")
def test_make_installs_shellcheck_if_missing(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    bin_dir = tmp_path / "bin"
    for directory in (bin_dir, tmp_path / "scripts", tmp_path / ".run/shellcheck/bin"):
        directory.mkdir(parents=True)
    for tool in ("make", "ln", "echo"):
        (bin_dir / tool).symlink_to(str(shutil.which(tool)))
    # Instead of running pip, this `prepare` installs a fake shellcheck that prints its arguments.
    (tmp_path / "scripts/lib.sh").write_text(
        f'prepare() {{ [ -f "{ROOT}/$2" ]; ln -s "{bin_dir}/echo" "$1/bin/shellcheck"; }}'
    )
    result = subprocess.run(
        ["make", "-s", "shell"],
        cwd=tmp_path,
        env={"PATH": str(bin_dir)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.split() == [
        *("-x", "scripts/lib.sh", ".ci/*.sh", ".ci/windows/*.sh", ".ci/run", ".ci/release"),
        *("nodekit/deployment/templates/*.sh", "deploy/tests/*.sh", "deploy/tests/*/*.sh"),
    ]


def test_make_needs_no_run_bits() -> None:
    assert "./scripts/" not in (ROOT / "Makefile").read_text("utf-8")
