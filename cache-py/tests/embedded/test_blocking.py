"""Tests of the blocking `CacheNode`, for programs without asyncio."""

import os
import pickle
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports
from mesi_cache.blocking import CacheClient, CacheNode, ConfigError, VersionMismatch


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CacheNode]:
    # Raise the timeout, so that a slow machine does not make memoized calls bypass the cache.
    monkeypatch.setattr("mesi_cache.client.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    with CacheNode(addr=f"127.0.0.1:{free_ports(1)[0]}", data_dir=tmp_path) as node:
        yield node


def test_methods_are_memoized_per_instance(cache: CacheNode) -> None:
    @dataclass
    class Shop:
        name: str

        @cache.memoize(prefix="page")
        def page(self, number: int) -> str:
            return f"{self.name} {number}"

        @cache.memoize(ttl=60, prefix="kind")
        @classmethod
        def kind(cls, number: int) -> str:
            return f"{cls.__name__} {number}"

    assert [Shop("a").page(2), Shop("b").page(2), Shop.kind(2)] == ["a 2", "b 2", "Shop 2"]
    assert [Shop(name).page.invalidate(2) for name in "aab"] == [True, False, True]


def test_closures_from_one_factory_have_separate_results(cache: CacheNode) -> None:
    def loader(table: str) -> object:
        @cache.memoize(prefix=f"load:{table}")
        def load(row: int) -> str:
            return f"{table} {row}"

        return load(1)

    assert [loader("users"), loader("orders")] == ["users 1", "orders 1"]


def test_exception_survives_pickling(cache: CacheNode) -> None:
    with pytest.raises(VersionMismatch) as caught:
        cache.cas("k", 7, "value")
    restored = pickle.loads(pickle.dumps(caught.value))  # noqa: S301 - trusted data
    assert (type(restored), str(restored), restored.version) == (
        VersionMismatch,
        str(caught.value),
        0,
    )


@CacheClient().memoize
def module_level(number: int) -> int:
    return number


def test_memoized_function_survives_pickling() -> None:
    assert pickle.loads(pickle.dumps(module_level)) is module_level  # noqa: S301 - trusted data


def test_call_that_reenters_itself_returns(cache: CacheNode) -> None:
    seen: list[str] = []

    @cache.memoize(ttl=60, prefix="flag")
    def flag(name: str) -> str:
        seen.append(name)
        return flag(name) if len(seen) == 1 else "on"

    assert [flag("a"), flag("a"), len(seen)] == ["on", "on", 2]


def test_waiting_thread_takes_over_from_an_interrupted_one(cache: CacheNode) -> None:
    has_started, may_fail = threading.Event(), threading.Event()

    @cache.memoize(prefix="load")
    def load() -> str:
        if has_started.is_set():
            return "computed"
        has_started.set()
        may_fail.wait(20)
        raise KeyboardInterrupt

    with ThreadPoolExecutor(2) as threads:
        interrupted = threads.submit(load)
        assert has_started.wait(20)
        waiting = threads.submit(load)
        may_fail.set()
        assert waiting.result(20) == "computed"
        assert isinstance(interrupted.exception(20), KeyboardInterrupt)


def test_hits_of_other_threads_count_for_eviction(tmp_path: Path) -> None:
    with CacheNode(f"127.0.0.1:{free_ports(1)[0]}", data_dir=tmp_path, capacity=2) as cache:
        cache.set_many({"old": 1, "new": 2})
        assert cache.get("old") == 1
        cache.set("third", 3)
        assert [cache.get("old"), cache.metrics()["hits"]] == [1, 2]
        assert [cache.get("new"), cache.metrics()["hits"]] == [2, 2]


@pytest.mark.full
def test_hits_of_other_threads_are_never_stale(tmp_path: Path) -> None:
    addrs = [f"127.0.0.1:{port}" for port in free_ports(2)]
    urls = [f"http://{addr}" for addr in addrs]
    acknowledged = 0

    def read_until_done() -> None:
        while (minimum := acknowledged) < 60:
            assert reader.get("k", 0) >= minimum

    with (
        CacheNode(addrs[0], urls, data_dir=tmp_path / "0") as reader,
        CacheNode(addrs[1], urls, data_dir=tmp_path / "1") as writer,
        CacheClient(urls[1], timeout=20, route_to_home=False) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        client.clear()  # Wait until the nodes are connected.
        reading = threads.submit(read_until_done)
        try:
            for _ in range(60):
                acknowledged = writer.incr("k")
        finally:
            acknowledged = 60
        reading.result(20)


@pytest.mark.full
def test_rerun_notebook_cell_replaces_the_node(tmp_path: Path) -> None:
    addr = f"127.0.0.1:{free_ports(1)[0]}"
    for expected in (1, 2):
        cache = CacheNode(addr, data_dir=tmp_path)
        assert cache.incr("runs") == expected
    with cache, pytest.raises(ConfigError, match="earlier CacheNode in this process"):
        CacheNode(addr, data_dir=tmp_path).start()


@pytest.mark.full
@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_child_gets_the_address_that_its_parent_used(tmp_path: Path) -> None:
    with CacheNode([f"127.0.0.1:{free_ports(1)[0]}"], data_dir=tmp_path) as cache:
        assert cache.incr("n") == 1
        if (pid := os.fork()) == 0:
            status = 1
            try:
                status = cache.incr("n")
                cache.close()
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 2
        assert cache.incr("n") == 3
