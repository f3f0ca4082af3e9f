"""Tests of `CacheClient` and the command line, against real and scripted nodes."""

from __future__ import annotations

import asyncio
import hashlib
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cache_support.embedded_nodes import nodes
from mesi_cache import (
    CacheClient,
    CacheError,
    CacheUnavailable,
    Entry,
    KeyReused,
    NotAnInteger,
    VersionMismatch,
)
from mesi_cache.cli import main
from mesi_cache.client import Row

# Scripted responses. A definite failure is known to have had no effect, so it is safe to retry.
REFUSED = Row(definite=True, reason="refused")
DISCONNECTED = Row(definite=False, reason="connection reset")
SUCCEEDED = Row(key="k", version=7)


async def test_client_has_same_api_as_node(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as cache:
        assert (await cache.get("k", 5), await cache.entry("k")) == (5, None)
        assert await cache.set("k", None, ttl=3600) == 1
        assert await cache.get("k", 5) is None
        assert await cache.cas("k", 1, [1 << 70]) == 2
        assert 0 < (await cache.ttl("k") or 0) <= 3600
        await cache.cas("k", 2, "é", ttl=None)
        assert await cache.entry("k") == await node.entry("k") == Entry("é", 3, None)
        with pytest.raises(VersionMismatch, match="version 3"):
            await cache.cas("k", 1, 0)
        with pytest.raises(NotAnInteger):
            await cache.incr("k")
        assert [await cache.incr("n", 2, once="a") for _ in range(2)] == [2, 2]
        with pytest.raises(KeyReused):
            await cache.delete("k", once="a")
        with pytest.raises(ValueError, match="by"):
            await cache.incr("n", 1 << 60)
        assert [await cache.delete("k"), await cache.delete("k")] == [True, False]


async def test_large_batches_are_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesi_cache.client.http_client.MAX_BATCH", 4)
    monkeypatch.setattr("mesi_cache.client.http_client.BATCH_BYTES", 500)
    monkeypatch.setattr("mesi_cache.api.routes.MAX_READ_BYTES", 500)
    values = {f"k{number}": "x" * 400 for number in range(9)}
    async with nodes(1, tmp_path, max_body_bytes=1024) as (node,), CacheClient(node.url) as cache:
        assert await cache.set_many(values) == dict.fromkeys(values, 1)
        assert await cache.get_many([*values, "absent"]) == values


async def test_read_token_cannot_write(tmp_path: Path) -> None:
    tokens = [{"name": "shop", "right": "read", "sha256": hashlib.sha256(b"secret").hexdigest()}]
    (tmp_path / "tokens").write_text(json.dumps(tokens), encoding="utf-8")
    async with (
        nodes(1, tmp_path, tokens_file=tmp_path / "tokens") as (node,),
        CacheClient(node.url, token="secret") as cache,
    ):
        assert await cache.get("k") is None
        with pytest.raises(CacheError) as caught:
            await cache.set("k", 1)
        assert type(caught.value) is CacheError


async def test_cli_preserves_number_formatting(tmp_path: Path) -> None:
    numbers = "[1.10,18446744073709551616,1E2,-0]"
    async with nodes(1, tmp_path) as (node,):
        for args, exit_code, expected_stdout in (
            (["get", "k"], 1, ""),
            (["set", "k", "--json", numbers], 0, '{"key":"k","version":1}\n'),
            (["get", "k"], 0, f"{numbers}\n"),
            (["set", "k", 'a "b"'], 0, ""),
            (["get", "k"], 0, 'a "b"\n'),
        ):
            argv = [*args, "--url", node.url]
            result = await asyncio.to_thread(CliRunner().invoke, main.main, argv)
            assert (result.exit_code, result.stdout) == (exit_code, expected_stdout)


class ScriptedClient(CacheClient):
    """A client for the nodes a and b that receives the given responses in order."""

    def __init__(self, *responses: Row) -> None:
        super().__init__("a,b")
        self._responses = iter(responses)
        # The node's letter for each request, in uppercase if the request had an idempotency key.
        self.contacted = ""
        self.idempotency_keys: list[str | None] = []
        self.body: Any = None

    async def _post(
        self, url: str, path: str, body: object, idempotency_key: str | None = None
    ) -> Row:
        self.contacted += url[-1].upper() if idempotency_key else url[-1]
        self.idempotency_keys.append(idempotency_key)
        self.body = body
        return next(self._responses)


@pytest.mark.parametrize(
    ("responses", "once", "contacted", "outcome"),
    [
        ((REFUSED, SUCCEEDED), None, "ab", 7),
        ((REFUSED, REFUSED), None, "ab", True),
        ((DISCONNECTED, SUCCEEDED), None, "a", False),
        ((DISCONNECTED, SUCCEEDED), "request-1", "AB", 7),
        ((DISCONNECTED, REFUSED), "request-1", "AB", False),
    ],
)
async def test_write_fails_over_only_when_safe(
    responses: tuple[Row, ...], once: str | None, contacted: str, outcome: int | bool
) -> None:
    """`outcome` is the new version, or the `definite` attribute of the expected exception."""
    cache = ScriptedClient(*responses)
    try:
        assert await cache.set("k", 1, once=once) == outcome
    except CacheUnavailable as error:
        assert error.definite is outcome  # noqa: PT017 - either result is possible
    assert cache.contacted == contacted
    assert set(cache.idempotency_keys) == {once}


async def test_next_write_avoids_node_that_disconnected() -> None:
    cache = ScriptedClient(DISCONNECTED, SUCCEEDED)
    with pytest.raises(CacheUnavailable):
        await cache.set("k", 1)
    assert (await cache.set("k", 1), cache.contacted) == (7, "ab")


async def test_client_rejects_use_from_another_loop(tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as cache:
        await cache.set("k", 1)
        with pytest.raises(RuntimeError, match="another process or event loop"):
            await asyncio.to_thread(asyncio.run, cache.get("k"))


async def test_batch_retries_only_definite_failures() -> None:
    partial_failure = Row(results=(Row(key="j", version=1), Row(key="k", definite=True)))
    cache = ScriptedClient(partial_failure, Row(results=(SUCCEEDED,)), DISCONNECTED)
    assert await cache.set_many({"j": 1, "k": 2}) == {"j": 1, "k": 7}
    assert len(cache.body["items"]) == 1
    with pytest.raises(CacheUnavailable, match="connection reset"):
        await cache.set_many({"k": 2})
    assert cache.contacted == "abb"

    cache = ScriptedClient(partial_failure, Row(results=(SUCCEEDED,)))
    assert [row.version for row in (await cache.rows("jk")).values()] == [1, 7]
    assert cache.body == {"keys": ["k"]}
