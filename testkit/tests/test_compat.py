"""Tests that the earlier spellings of public names still work."""

# The old spellings are added at run time, so mypy cannot see them.
# mypy: disable-error-code="attr-defined, call-arg"

import pytest

from testkit import cluster, sim


def test_old_function_names_refer_to_the_current_functions() -> None:
    assert cluster.settle is cluster.record_outcome
    assert sim.many is sim.run_many
    assert isinstance(cluster.HttpClient.of_url("http://127.0.0.1:1"), cluster.HttpClient)


def test_old_field_name_works_as_keyword_and_attribute() -> None:
    outcome = cluster.NoReply("timeout", False, why="no response")
    assert outcome == cluster.NoReply("timeout", False, reason="no response")
    assert outcome.why == "no response"
    assert sim.Damaged(why="torn").why == "torn"


def test_old_keyword_reaches_a_function() -> None:
    with pytest.raises(FileNotFoundError, match=r"missing\.py"):
        sim.scenarios(what="missing.py")
