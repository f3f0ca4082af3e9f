"""Tests of unexpected exceptions in the background tasks of a real node."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from secure_store import background, server
from secure_store.node.expiry import ExpirySweeper
from secure_store.storage.view import StoreView
from store_support.cluster import DEADLINE_S
from store_support.in_process_pair import InProcessPair, in_process_pair

pytestmark = pytest.mark.cluster

TOKEN = "ops-0123456789abcdefghijklmn"


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[InProcessPair]:
    digest = hashlib.sha256(TOKEN.encode()).hexdigest()
    entry = {"name": "ops", "roles": ["admin"], "sha256": digest}
    (tmp_path / "tokens0.json").write_text(json.dumps([entry]))
    (tmp_path / "policies0.json").write_text("{}")
    async with in_process_pair(tmp_path, TOKEN) as pair:
        yield pair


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
async def test_failed_task_is_logged_and_restarted(
    pair: InProcessPair,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    owner: object,
    name: str,
) -> None:
    work, errors, restarted = getattr(owner, name), [RuntimeError("injected")] * 2, asyncio.Event()

    async def fail_twice(*args: Any) -> None:
        if errors:
            raise errors.pop()
        restarted.set()
        await work(*args)

    monkeypatch.setattr(background, "MIN_RESTART_DELAY_S", 0.001)
    monkeypatch.setattr(owner, name, fail_twice)
    await pair.start(0)
    await asyncio.wait_for(restarted.wait(), DEADLINE_S)
    assert sum(record.exc_info is not None for record in caplog.records) == 2
    assert (await pair.send(0, TOKEN, "GET", "/healthz")).status == 200


@pytest.mark.parametrize("has_failed_on_sighup", [False, True])
async def test_node_halts_if_it_cannot_apply_a_changed_tokens_file(
    pair: InProcessPair, caplog: pytest.LogCaptureFixture, has_failed_on_sighup: bool
) -> None:
    await pair.start(0)
    with mock.patch.object(StoreView, "set_base_roles", side_effect=RuntimeError("injected")):
        (pair.root / "tokens0.json").write_text("[]")
        if has_failed_on_sighup:
            with pytest.raises(RuntimeError, match="injected"):
                pair.send_sighup[0]()
        assert await pair.wait_for_exit(0) == 1
    (halt,) = (record for record in caplog.records if record.levelname == "CRITICAL")
    assert "injected" in halt.getMessage()
