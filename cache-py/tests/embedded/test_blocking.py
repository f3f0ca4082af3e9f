"""Tests of the blocking `CacheNode`, for programs without asyncio."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cache_support.embedded_nodes import free_ports
from mesi_cache.blocking import CacheNode, VersionMismatch


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CacheNode]:
    # Raise the timeout, so that a slow machine does not make memoized calls bypass the cache.
    monkeypatch.setattr("mesi_cache.memoize.circuit_breaker.REQUEST_TIMEOUT_S", 30.0)
    with CacheNode(addr=f"127.0.0.1:{free_ports(1)[0]}", data_dir=tmp_path) as node:
        yield node


def test_methods_are_memoized_per_instance(cache: CacheNode) -> None:
    @dataclass
    class Shop:
        name: str

        @cache.memoize
        def page(self, number: int) -> str:
            return f"{self.name} {number}"

        @cache.memoize(ttl=60)
        @classmethod
        def kind(cls, number: int) -> str:
            return f"{cls.__name__} {number}"

    assert [Shop("a").page(2), Shop("b").page(2), Shop.kind(2)] == ["a 2", "b 2", "Shop 2"]
    assert [Shop(name).page.invalidate(2) for name in "aab"] == [True, False, True]


def test_closures_from_one_factory_have_separate_results(cache: CacheNode) -> None:
    def loader(table: str) -> object:
        @cache.memoize()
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
