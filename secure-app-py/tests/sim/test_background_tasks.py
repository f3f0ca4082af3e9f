"""Tests of unexpected exceptions in the background tasks of a real node."""

import asyncio
from typing import Any
from unittest import mock

import pytest

from secure_store import server
from secure_store.node.expiry import ExpirySweeper
from secure_store.storage.view import StoreView
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (server, "reload_certificates"),
        (server, "run_clock"),
        (ExpirySweeper, "_sweep_values"),
        (ExpirySweeper, "_sweep_tokens"),
        (ExpirySweeper, "_sweep_chunks"),
    ],
)
@simulated(is_started=False)
async def test_failed_task_is_logged_and_restarted_with_backoff(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, owner: object, name: str
) -> None:
    work, start_times_s = getattr(owner, name), []

    async def fail_twice(*args: Any) -> None:
        start_times_s.append(pair.loop.time())
        if len(start_times_s) <= 2:
            raise RuntimeError("injected")
        await work(*args)

    monkeypatch.setattr(owner, name, fail_twice)
    pair.expected_errors.append("RuntimeError: injected")
    pair.make_single(pair.a)
    pair.a.start()
    await asyncio.sleep(3.1)
    assert [time_s - start_times_s[0] for time_s in start_times_s] == pytest.approx([0, 1, 3])
    assert sum("injected" in message for _, message in pair.a.log) == 2
    assert (await pair.get(pair.a, "/healthz")).status == 200


@pytest.mark.parametrize("has_failed_on_sighup", [False, True])
@simulated()
async def test_node_halts_if_it_cannot_apply_a_changed_tokens_file(
    pair: SimulatedPair, has_failed_on_sighup: bool
) -> None:
    pair.expected_errors.append("injected")
    with mock.patch.object(StoreView, "set_base_roles", side_effect=RuntimeError("injected")):
        pair.write_file(pair.a, "tokens.json", "[]")
        if has_failed_on_sighup:
            with pytest.raises(RuntimeError, match="injected"):
                pair.a.send_sighup()
        await pair.until(lambda: pair.a.exit_codes == [1], 2)
    (halt,) = (message for _, message in pair.a.log if message.startswith("CRITICAL"))
    assert "injected" in halt
