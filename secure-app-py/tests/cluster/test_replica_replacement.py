"""Tests of a node that has no data yet. It must not report that keys or tokens do not exist."""

from __future__ import annotations

from pathlib import Path

import pytest

from secure_store import SecureClient, Trust
from secure_store.transport.tls import make_certificate
from store_support.cluster import (
    eventually,
    http_get,
    http_request,
    make_pair,
    remove_tree,
    set_value,
)

pytestmark = [pytest.mark.cluster, pytest.mark.full]

READ_PATHS = ("/get?key=db", "/list", "/history?key=db", "/v1/secret/data/db", "/terraform/a")


async def test_replacement_node_is_unavailable_until_it_has_data(tmp_path: Path) -> None:
    cluster = make_pair(tmp_path)
    async with cluster, cluster.client(0) as primary, cluster.client(1) as new_node:
        await set_value(primary, "db", "x")
        token = (await http_request(primary, "POST", "/tokens", {"roles": ["user"]})).json["token"]
        user = cluster.client(1, {"Authorization": f"Bearer {token}"})
        cluster.pause(0)
        cluster.kill(1)
        remove_tree(tmp_path / "data" / "nodeB")
        cluster.nodes[1].argv = [*cluster.nodes[1].argv, f"--primary={cluster.url(0)}"]
        cluster.start(1)
        await cluster.nodes[1].wait_url(cluster.url(1, "/healthz"), tls=cluster.tls)

        for path in READ_PATHS:
            assert (await http_get(new_node, path)).status == 503, path
            assert (await http_get(user, path)).status == 503, path
        assert (await set_value(new_node, "new", "y")).status == 421
        assert (await http_get(new_node, "/status")).status == 200

        cluster.resume(0)

        async def has_data() -> bool:
            status = (await http_get(user, "/get?key=db")).status
            assert status in (200, 503)
            return status == 200

        await eventually(has_data)
        user.close()


async def test_client_skips_empty_node_that_could_start_own_cluster(tmp_path: Path) -> None:
    cluster = make_pair(tmp_path, proxied=True)
    async with cluster, cluster.client(0) as primary:
        await set_value(primary, "db", "x")
        cluster.cut(0, 1)
        cluster.kill(1)
        remove_tree(tmp_path / "data" / "nodeB")
        cluster.start(1)
        await cluster.ready(1)
        urls, trust = cluster.urls[::-1], Trust(cert=tmp_path / "server.crt")
        async with SecureClient(urls, "token-admin-123", tls=trust) as store:
            assert (await store.get("db")).value == "x"
        async with SecureClient(urls, "token-admin-123", tls=trust) as store:
            await store.set("new", "y")
        assert (await http_get(primary, "/get?key=new")).json["value"] == "y"


async def test_empty_node_with_pinned_peer_reports_no_missing_state(tmp_path: Path) -> None:
    cluster = make_pair(tmp_path, "--peer_cert=server.crt", proxied=True)
    make_certificate(tmp_path / "server.crt", tmp_path / "server.key", ())
    async with cluster, cluster.client(1) as new_node:
        cluster.cut(0, 1)
        cluster.kill(1)
        remove_tree(tmp_path / "data" / "nodeB")
        cluster.start(1)
        await cluster.ready(1)
        response = await http_get(new_node, "/terraform/prod")
        assert response.status == 503
        assert 2 * int(response.headers["retry-after"]) > 3, "two retries must outlast a failover"
        assert (await http_request(new_node, "LOCK", "/terraform/prod", {"ID": "a"})).status == 503

        # A node that is meant to run alone still starts its cluster at the first write.
        assert (await set_value(new_node, "first", "x")).status == 200
        assert (await http_get(new_node, "/terraform/prod")).status == 404
