"""Tests of `CacheClient` and the command line, against real nodes."""

import asyncio
import hashlib
import json
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from cache_support.embedded_nodes import key_at, nodes
from mesi_cache import (
    CacheClient,
    CacheError,
    Entry,
    KeyReused,
    NotAnInteger,
    Refused,
    VersionMismatch,
)
from mesi_cache.cli import main
from testkit.cluster import until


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
        assert [await cache.incr("n", 2, idempotency_key="a") for _ in range(2)] == [2, 2]
        with pytest.raises(KeyReused):
            await cache.delete("k", idempotency_key="a")
        with pytest.raises(ValueError, match="by"):
            await cache.incr("n", 1 << 60)
        assert [await cache.delete("k"), await cache.delete("k")] == [True, False]


async def test_large_batches_are_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("mesi_cache.client.cluster.MAX_BATCH", 4)
    monkeypatch.setattr("mesi_cache.client.cluster.BATCH_BYTES", 500)
    monkeypatch.setattr("mesi_cache.api.routes.MAX_READ_BYTES", 500)
    values = {f"k{number}": "x" * 400 for number in range(9)}
    async with nodes(1, tmp_path, max_body_bytes=1024) as (node,), CacheClient(node.url) as cache:
        assert await cache.set_many(values) == dict.fromkeys(values, 1)
        assert await cache.get_many([*values, "absent"]) == values


async def test_read_token_cannot_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTER_SECRET", "secret")
    tokens = [{"name": "shop", "right": "read", "sha256": hashlib.sha256(b"secret").hexdigest()}]
    (tmp_path / "tokens").write_text(json.dumps(tokens), encoding="utf-8")
    async with (
        nodes(1, tmp_path, tokens_file=tmp_path / "tokens") as (node,),
        CacheClient(node.url, token="secret") as cache,
    ):
        assert await cache.get("k") is None
        with pytest.raises(CacheError) as caught:
            await cache.set("k", 1)
        assert (type(caught.value), caught.value.status) == (Refused, 403)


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


async def test_cli_writes_and_deletes(tmp_path: Path) -> None:
    content = bytes(range(256)) + b"\r\n"
    (tmp_path / "logo").write_bytes(content)
    async with nodes(1, tmp_path) as (node,):
        for args, exit_code, expected_stdout in (
            (["set", "a:logo", "--file", str(tmp_path / "logo")], 0, b""),
            (["get", "a:logo"], 0, content),
            (["add", "a:logo", "x"], 1, b""),
            (["add", "a:name", "x"], 0, b""),
            (["add", "b", "x"], 0, b""),
            (["add", "c", "x"], 0, b""),
            (["touch", "b", "--ttl", "60"], 0, b""),
            (["touch", "b"], 2, b""),
            (["touch", "absent", "--forever"], 1, b""),
            (["delete", "b", "absent", "--json"], 0, b'{"deleted":1}\n'),
            (["clear", ""], 2, b""),
            (["clear", "a:"], 0, b"2\n"),
            (["clear", "--all"], 0, b"1\n"),
        ):
            argv = [*args, "--url", node.url]
            result = await asyncio.to_thread(CliRunner().invoke, main.main, argv)
            assert (result.exit_code, result.stdout_bytes) == (exit_code, expected_stdout), args


async def test_client_works_on_several_loops(tmp_path: Path) -> None:
    async def read_and_close() -> object:
        async with cache:
            return await cache.get("k")

    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as cache:
        await cache.set("k", 1)
        assert await asyncio.to_thread(asyncio.run, read_and_close()) == 1


async def test_settings_come_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with nodes(1, tmp_path) as (node,):
        monkeypatch.setenv("MESI_CACHE_URL", node.url.removeprefix("http://"))
        async with CacheClient(timeout=timedelta(seconds=20)) as cache:
            assert await cache.incr("n") == 1


@pytest.mark.full
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_requests_go_to_the_home(tmp_path: Path, host: str) -> None:
    async with (
        nodes(3, tmp_path) as cluster,
        CacheClient(cluster[0].url.replace("127.0.0.1", host)) as cache,
    ):

        async def is_written_at_home() -> bool:
            keys = [key_at(cluster, home) for home in range(3)]
            for key in keys:
                await cache.set(key, 1)
            return all(node.held(key) for node, key in zip(cluster, keys, strict=True))

        await until(is_written_at_home, "each write goes to its key's home")


async def test_warning_about_a_large_memoized_result_names_the_limit(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def load() -> str:
        return "x" * 2000

    async with nodes(1, tmp_path, max_body_bytes=1024) as (node,), CacheClient(node.url) as cache:
        assert await cache.memoize(prefix="large")(load)() == await load()
    assert "--max_body_bytes=1024" in caplog.text


async def test_transition_is_logged_before_its_response(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "mesi_cache")
    async with nodes(1, tmp_path) as (node,), CacheClient(node.url) as cache:
        await cache.set("city", "Balikpapan")
    assert caplog.text.index("MODIFY") < caplog.text.index("WRITE key=city done")
