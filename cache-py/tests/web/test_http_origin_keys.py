"""The keys of Django and Flask-Caching with nginx as the cache's HTTP origin."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from cache_support.embedded_nodes import nodes
from cache_support.origin_servers import needs_nginx, nginx_origin
from mesi_cache import CacheNode

pytestmark = [needs_nginx, pytest.mark.cluster, pytest.mark.full]

type CreateBackend = Callable[..., Any]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[CacheNode]:
    """Run a node that writes through, and require that it writes only into its own directory."""
    async with (
        nginx_origin(tmp_path, {}) as origin,
        nodes(1, tmp_path, store=origin.url, write_policy="through") as (node,),
    ):
        yield node
    assert {name.partition("/")[0] for name in origin.read_files()} == {"cache"}


async def test_any_django_call_can_be_the_first_with_an_unsafe_key(
    create_backend: CreateBackend, node: CacheNode
) -> None:
    def use() -> None:
        def new() -> Any:
            return create_backend(node.url)

        keys = ["a/b", "a//b", "a/./b", "a/b/", "a/../../b"]
        values = {key: number for number, key in enumerate(keys)}
        assert new().set_many(values) == []
        assert new().get_many(keys) == values
        assert not new().add("a//b", 7)
        new().set("a//b", 10)
        assert new().incr("a//b") == 11
        assert new().touch("a//b", None)
        assert new().ttl("a//b") is None
        assert new().incr_version("a//b") == 2
        assert new().get("a//b", version=2) == 11
        assert new().delete("a/./b")
        new().delete_many(["a/b/"])
        assert new().get_many(keys) == {"a/b": 0, "a/../../b": 4}

    await asyncio.to_thread(use)


@pytest.mark.usefixtures("create_backend")  # It closes the shared clients.
async def test_flask_caches_views_under_their_default_keys(node: CacheNode) -> None:
    flask, flask_caching = pytest.importorskip("flask"), pytest.importorskip("flask_caching")
    application, calls = flask.Flask(__name__), []
    application.config.update(
        SECRET_KEY="s", CACHE_TYPE="mesi_cache.flask.ClientCache", CACHE_MESI_LOCATION=node.url
    )
    cache = flask_caching.Cache(application)

    @application.get("/<path:name>")
    @cache.cached()
    def view(name: str) -> str:
        calls.append(name)
        return name

    def use() -> None:
        assert cache.cache.inc("visits//") == 1
        names = ["products", "products/", "products/7"]
        assert [application.test_client().get(f"/{name}").text for name in names * 2] == names * 2
        assert calls == names

    await asyncio.to_thread(use)


async def test_other_stores_keep_their_keys(create_backend: CreateBackend, tmp_path: Path) -> None:
    async with nodes(1, tmp_path) as (node,):
        await asyncio.to_thread(create_backend(node.url, namespace="site").set, "a//b", 1)
        assert await node.delete("site::1:a//b")
