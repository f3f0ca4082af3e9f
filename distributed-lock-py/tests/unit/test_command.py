"""Tests of how `lock-manager run` acquires its lock and reports failures."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from click.testing import CliRunner, Result

from lock_manager.cli import main
from lock_manager.client import LockClient, LockError, LockHeld, LockTimeout, Refused, Unavailable
from lock_manager.vendor.nodekit.cli import subprocesses


def run(
    monkeypatch: pytest.MonkeyPatch, args: list[str], *errors: LockError
) -> tuple[Result, list[int]]:
    """Run the command with acquires that raise `errors`. Return the result and each `wait_ms`."""
    waits_ms: list[int] = []

    def lock(*_: Any, wait_ms: int, **__: Any) -> None:
        waits_ms.append(wait_ms)
        raise errors[len(waits_ms) - 1]

    monkeypatch.setattr(LockClient, "lock", lock)
    monkeypatch.setattr(subprocesses, "run", lambda hold: asyncio.run(hold(None)))
    return CliRunner().invoke(main.main, ["run", *args, "--", "true"]), waits_ms


def test_rejection_shows_field_and_detail(monkeypatch: pytest.MonkeyPatch) -> None:
    body = {"error": "Invalid field", "field": "lock_name", "detail": "too short"}
    result, _ = run(monkeypatch, [""], Refused(400, body))
    assert result.exit_code == 1
    assert "cannot acquire '': 400: Invalid field; lock_name: too short" in result.output


@pytest.mark.parametrize("args", [["caf\udce9"], ["a", "--ttl=inf"], ["a", "--wait=nan"]])
def test_unsendable_argument_is_usage_error(
    monkeypatch: pytest.MonkeyPatch, args: list[str]
) -> None:
    result, waits_ms = run(monkeypatch, args)
    assert (result.exit_code, waits_ms) == (2, [])


@pytest.mark.parametrize(
    ("args", "errors", "outcome"),
    [
        ([], [Unavailable("no node", definite=True)], (69, [0])),
        ([], [LockHeld([]), LockTimeout()], (75, [0, 86_400_000])),
        (["--wait=0"], [LockHeld([])], (75, [0])),
        (["--wait=600"], [LockTimeout()], (75, [600_000])),
    ],
)
def test_default_wait_applies_only_when_lock_is_held(
    monkeypatch: pytest.MonkeyPatch,
    args: list[str],
    errors: list[LockError],
    outcome: tuple[int, list[int]],
) -> None:
    """`outcome` is the exit code and the `wait_ms` of each acquire.

    The exit codes are those of sysexits.h: 69 is EX_UNAVAILABLE, and 75 is EX_TEMPFAIL.
    """
    result, waits_ms = run(monkeypatch, ["a", *args], *errors)
    assert (result.exit_code, waits_ms) == outcome
