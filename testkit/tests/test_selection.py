"""The quick suite and the remaining tests together run every test exactly once."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
MIXED = "import pytest\ndef test_quick(): pass\n@pytest.mark.full\ndef test_slow(): pass\n"
HEAVY = """\
import pytest
open(__file__ + ".imported", "w").close()
pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
]
def test_heavy(): pass
"""


@pytest.mark.parametrize(
    ("suite", "path", "expected"),
    [
        ("quick", ".", {"quick"}),
        ("remaining", ".", {"slow", "heavy"}),
        ("full", ".", {"quick", "slow", "heavy"}),
        ("quick", "test_heavy.py", {"heavy"}),
    ],
)
def test_suite_selects_tests_by_marker(tmp_path, suite, path, expected):
    (tmp_path / "test_mixed.py").write_text(MIXED)
    (tmp_path / "test_heavy.py").write_text(HEAVY)
    options = ["--disable-plugin-autoload", "-p", "testkit.selection", "--collect-only", "-q"]
    command = [sys.executable, "-m", "pytest", *options, f"--suite={suite}", tmp_path / path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert set(re.findall(r"::test_(\w+)", output)) == expected
    assert (tmp_path / "test_heavy.py.imported").exists() == ("heavy" in expected)


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--suite=quick", "--skip-slow"], set()),
        (["--suite=quick", "--skip-slow", "."], {"quick"}),
        (["--suite=quick", "--skip-slow", "-k", "quick"], {"quick"}),
        (["--suite=quick"], {"quick"}),
        (["--suite=full", "--skip-slow"], {"quick", "slow"}),
    ],
)
def test_slow_files_are_skipped_only_by_default(tmp_path, arguments, expected):
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = .\n")
    (tmp_path / "test_mixed.py").write_text(MIXED)
    (tmp_path / "kit").mkdir()
    shutil.copy(ROOT / "testkit/selection.py", tmp_path / "kit")
    (tmp_path / "kit/slow-tests.txt").write_text("# A comment.\ntest_mixed.py\n")
    options = ["--disable-plugin-autoload", "-p", "kit.selection", "--collect-only", "-q"]
    command = [sys.executable, "-m", "pytest", *options, *arguments]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert set(re.findall(r"::test_(\w+)", output)) == expected
    assert ("1 slow files were left out" in output) == (not expected)
