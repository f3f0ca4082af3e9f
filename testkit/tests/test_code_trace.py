"""Tests for finding the code that decided each step of a recording."""

import argparse
import io
import pdb
import subprocess
import sys

import pytest

from testkit import story
from testkit.sim.loading import ROOT, load
from testkit.visualize import Recording, observer, scenarios, trace_code

RULES = """\
def decide(number):
    if number < 0:
        return decide(number)
    if number > 9:
        return "large"
    return invert(number)

def invert(number):
    return 1 / number
"""


@pytest.fixture
def rules(tmp_path):
    (tmp_path / "rules.py").write_text(RULES)
    return load(str(tmp_path / "rules.py"))


def deciding_function(recording, frame):
    execution = frame.code.executions[frame.code.deciding_index]
    return recording.sources[execution.source_key].name, execution.lines


def trace_story(name):
    options = argparse.Namespace(heartbeats=False, frames=200, html=True)
    return scenarios.record(*story.load_stories()[name], options)


def test_frame_has_only_its_own_lines(rules):
    recording = Recording("rules")
    with trace_code(recording, [rules.__file__]):
        rules.decide(10)
        observer(lambda: rules.decide(1))()
        recording.frame("first", {})
        recording.frame("second", {})
    assert deciding_function(recording, recording.frames[0]) == ("decide", (2, 4, 5))
    assert recording.frames[1].code is None


def test_preferred_function_comes_before_its_helper(rules):
    recording = Recording("rules")
    with trace_code(recording, [rules.__file__]):
        rules.decide(1)
        recording.frame("event", {})
    assert deciding_function(recording, recording.frames[0]) == ("decide", (2, 4, 6))


def test_exception_adds_a_frame_with_the_function_that_raised_it(rules):
    recording, previous = Recording("rules"), sys.gettrace()
    with pytest.raises(ZeroDivisionError), trace_code(recording, [rules.__file__]):
        rules.decide(0)
    assert sys.gettrace() is previous
    assert deciding_function(recording, recording.frames[-1]) == ("invert", (9,))


def test_endless_recursion_is_shown(rules):
    recording, previous = Recording("rules"), sys.gettrace()
    with pytest.raises(RecursionError), trace_code(recording, [rules.__file__]):
        rules.decide(-1)
    assert sys.gettrace() is previous
    assert deciding_function(recording, recording.frames[-1]) == ("decide", (2, 3))


def test_debugger_stops_at_a_breakpoint_in_traced_code(rules):
    recording, previous, output = Recording("rules"), sys.gettrace(), io.StringIO()

    def play():
        with trace_code(recording, [rules.__file__]):
            rules.decide(10)
            recording.frame("event", {})

    commands = io.StringIO(f"tbreak {rules.__file__}:5\ncontinue\np number * 111\ncontinue\n")
    try:
        pdb.Pdb(stdin=commands, stdout=output, nosigint=True, readrc=False).runcall(play)
    finally:
        sys.settrace(previous)
    assert "(Pdb) 1110" in output.getvalue()
    assert deciding_function(recording, recording.frames[0]) == ("decide", (2, 4, 5))


@pytest.mark.full
@pytest.mark.cluster
def test_coverage_measures_during_and_after_the_trace(rules):
    program = """
import coverage, sys
from testkit.sim.loading import load
from testkit.visualize import Recording, trace_code
rules, recording = load(sys.argv[1]), Recording("rules")
measurement = coverage.Coverage(data_file=None, config_file=False, include=[rules.__file__])
measurement.start()
with trace_code(recording, [rules.__file__]):
    rules.decide(10)
    recording.frame("event", {})
rules.invert(1)
measurement.stop()
print(sorted(measurement.get_data().lines(rules.__file__)))
print(recording.frames[0].code.executions[0].lines)
"""
    command = [sys.executable, "-c", program, rules.__file__]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("[2, 4, 5, 9]\n(2, 4, 5)\n", "")


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "functions"),
    [
        ("election", {"timer": "start_election", "RequestVote": "_decide_vote"}),
        ("quorum-write", {"AppendReply": "Leadership.on_append_reply", "Seal": "Replica.on_seal"}),
        ("mesi", {"GetM": "Directory._classify", "Inv": "CacheController.on_inv"}),
        ("witness", {"Records": "on_records", "Claim": "_claim"}),
    ],
)
def test_first_function_is_the_rule_of_the_protocol(name, functions):
    recording = trace_story(name)
    for word, function in functions.items():
        frame = next(frame for frame in recording.frames if word in frame.event.split())
        assert deciding_function(recording, frame)[0] == function


@pytest.mark.full
def test_cache_shows_the_row_of_its_table():
    frame = next(frame for frame in trace_story("mesi").frames if " Fetch " in frame.event)
    (row,) = frame.code.table_rows
    assert row.name == "state M, event fetch_keep"
    assert row.text == "E.FETCH_KEEP: (S.S, (A.ACK_KEPT,)),"
    assert row.text in (ROOT / row.path).read_text("utf-8").splitlines()[row.first_line - 1]
