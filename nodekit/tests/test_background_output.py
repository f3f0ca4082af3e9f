"""Logging to a pipe that is not read, and to a paused terminal."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from nodekit.observability.background_output import MAX_BUFFERED_CHARACTERS

pytestmark = [pytest.mark.cluster, pytest.mark.full]

LINES = 5000
PROGRAM = f"""
import logging, sys
from nodekit.observability import logs

logs.configure("n1", "json", "info")
for number in range({LINES}):
    logging.info("%d %s", number, "x" * 1000)
print("logged", flush=True)
sys.exit("the last line")
"""


@contextmanager
def finished_logging(stderr):
    command, root = [sys.executable, "-c", PROGRAM], Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, stderr=stderr) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().strip() == b"logged"
            yield process
        finally:
            process.kill()


def test_each_gap_is_reported_and_the_last_lines_are_kept():
    with finished_logging(subprocess.PIPE) as process:
        output = process.stderr.read()
    assert len(output) < 3 * MAX_BUFFERED_CHARACTERS
    *lines, last_line = output.splitlines()
    assert last_line == b"the last line"
    expected = 0
    for record in map(json.loads, lines):
        words = record["message"].split()
        if record.get("event") == "log_lines_dropped":
            expected += int(words[1])
        else:
            assert int(words[0]) == expected
            expected += 1
    assert expected == LINES


def test_exit_skips_to_the_last_lines_for_a_slow_reader():
    output = b""
    with finished_logging(subprocess.PIPE) as process:
        while chunk := process.stderr.read1(4096):
            output += chunk
            time.sleep(0.05)  # The whole buffer would take 13 s.
    assert len(output) < MAX_BUFFERED_CHARACTERS
    assert output.splitlines()[-1] == b"the last line"


@pytest.mark.parametrize("is_closed", [False, True])
def test_process_exits_although_its_pipe_is_never_read(is_closed):
    with finished_logging(subprocess.PIPE) as process:
        if is_closed:
            process.stderr.close()
        assert process.wait(60) == 1


def test_paused_terminal_blocks_neither_logging_nor_the_exit():
    termios = pytest.importorskip("termios")
    controller, terminal = os.openpty()
    with open(controller, "rb"), open(terminal, "wb"):
        termios.tcflow(terminal, termios.TCOOFF)
        with finished_logging(terminal) as process:
            assert process.wait(60) == 1


def test_file_has_every_line_after_a_kill(tmp_path):
    with (tmp_path / "log").open("wb") as file, finished_logging(file) as process:
        process.kill()
    assert (tmp_path / "log").read_text().count('"message"') == LINES
