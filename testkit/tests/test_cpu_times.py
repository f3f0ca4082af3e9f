"""The table of CPU times attributes the work of a test's child processes to the test's file."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# The child keeps running until pytest exits, like the fork server and its nodes.
BUSY = """\
import subprocess, sys
CHILD = "import time\\nwhile time.process_time() < 0.3: pass\\nprint(flush=True)\\ninput()"
children = []
def test_child():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    children.append(subprocess.Popen([sys.executable, "-c", CHILD], **pipes))
    children[0].stdout.readline()
def test_other(): pass
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_running_child_counts_toward_its_file(tmp_path):
    (tmp_path / "test_busy.py").write_text(BUSY)
    (tmp_path / "test_idle.py").write_text("def test_idle(): pass\n")
    table = tmp_path / "table.txt"
    options = ["--disable-plugin-autoload", "-p", "testkit.cpu_times", f"--cpu-times={table}"]
    command = [sys.executable, "-m", "pytest", *options, f"--rootdir={tmp_path}", tmp_path]
    subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    busy, idle = (line.split() for line in table.read_text().splitlines()[1:])
    assert (busy[1:], idle[1:]) == (["2", "test_busy.py"], ["1", "test_idle.py"])
    assert float(busy[0]) >= 0.3
