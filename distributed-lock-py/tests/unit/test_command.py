"""Tests of how `lock-manager run` acquires its lock and reports failures."""

import asyncio
import math
import sys
from typing import Any

import pytest
from click.testing import CliRunner, Result

from lock_manager.cli import main
from lock_manager.client import LockClient, LockError, LockHeld, LockTimeout, Refused, Unavailable
from lock_manager.vendor.nodekit.cli import subprocesses


def run(
    monkeypatch: pytest.MonkeyPatch, args: list[str], *errors: LockError
) -> tuple[Result, list[dict[str, Any]]]:
    """Run the command with acquires that raise `errors`. Return the result and their arguments."""
    requests: list[dict[str, Any]] = []

    def lock(*_: Any, **options: Any) -> None:
        requests.append(options)
        raise errors[len(requests) - 1]

    monkeypatch.setattr(LockClient, "lock", lock)
    monkeypatch.setattr(subprocesses, "run", lambda hold: asyncio.run(hold(None)))
    return CliRunner().invoke(main.main, ["run", *args, "--", sys.executable]), requests


def test_rejection_shows_field_and_detail(monkeypatch: pytest.MonkeyPatch) -> None:
    body = {"error": "Invalid field", "field": "lock_name", "detail": "too short"}
    result, _ = run(monkeypatch, [""], Refused(400, body))
    assert result.exit_code == 1
    assert "lock_name: too short" in result.output


@pytest.mark.parametrize(
    "args",
    [
        ["caf\udce9"],
        ["a", "--ttl=inf"],
        ["a", "--ttl=100ms"],
        ["a", "--wait=nan"],
        ["a", "--min-hold=5 minutes"],
        ["a", "--grace=-1"],
        ["a", "--max-time=0"],
        ["a", "--permits=2"],
        ["a", "--permits=3", "--limit=2"],
        ["a", "--shared", "--limit=2"],
    ],
)
def test_invalid_argument_is_usage_error(monkeypatch: pytest.MonkeyPatch, args: list[str]) -> None:
    result, requests = run(monkeypatch, args)
    assert (result.exit_code, requests) == (2, [])


@pytest.mark.parametrize(
    ("args", "errors", "outcome"),
    [
        ([], [Unavailable("no node", definite=True)], (69, [0])),
        ([], [LockHeld([]), Unavailable("no node", definite=True)], (69, [0, math.inf])),
        (["--wait=0"], [LockHeld([])], (75, [0])),
        (["--wait=10m"], [LockTimeout()], (75, [600])),
        (["--min-hold=1"], [LockHeld([])], (75, [0])),
        (["--min-hold=1", "--wait=500ms"], [LockTimeout()], (75, [0.5])),
    ],
)
def test_default_wait_applies_only_when_lock_is_held(
    monkeypatch: pytest.MonkeyPatch,
    args: list[str],
    errors: list[LockError],
    outcome: tuple[int, list[float]],
) -> None:
    """`outcome` is the exit code and the `wait` of each acquire.

    The exit codes are those of sysexits.h: 69 is EX_UNAVAILABLE, and 75 is EX_TEMPFAIL.
    """
    result, requests = run(monkeypatch, ["a", *args], *errors)
    assert (result.exit_code, [request["wait"] for request in requests]) == outcome


@pytest.mark.parametrize(
    ("args", "ttl_s"), [([], 10), (["--grace=1m"], 180), (["--grace=1m", "--ttl=3"], 3)]
)
def test_default_lease_leaves_room_for_grace_period(
    monkeypatch: pytest.MonkeyPatch, args: list[str], ttl_s: float
) -> None:
    _, requests = run(monkeypatch, ["a", "--wait=0", *args], LockHeld([]))
    assert requests[0]["ttl"] == pytest.approx(ttl_s)


@pytest.mark.parametrize(("permits", "attempts"), [(1, 2), (2, 1)])
def test_nested_semaphore_waits_only_if_others_can_free_enough_permits(
    monkeypatch: pytest.MonkeyPatch, permits: int, attempts: int
) -> None:
    monkeypatch.setenv("LOCK_CLIENT_IDS", "outer")
    holders = [{"client_id": client, "permits": 1} for client in ("outer.1", "stranger")]
    args = ["a", "--wait=9", "--limit=2", f"--permits={permits}"]
    result, requests = run(monkeypatch, args, LockHeld(holders), LockTimeout())
    assert (result.exit_code, len(requests)) == (75, attempts)


def test_release_of_one_hold_recommends_removing_the_reason() -> None:
    result = CliRunner().invoke(main.main, ["release", "jobs", "--client_id=a", "--reason=stuck"])
    assert "Remove --reason" in result.stderr


@pytest.mark.parametrize("options", [["--client_id=a", "--reason=stuck"], ["--client_id="]])
def test_release_rejects_an_option_that_it_would_ignore(options: list[str]) -> None:
    result = CliRunner().invoke(main.main, ["release", "jobs", "--fencing_token=1", *options])
    assert (result.exit_code, options[-1].partition("=")[0] in result.stderr) == (2, True)
