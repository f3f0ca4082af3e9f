"""A wrong wall clock on one node changes no TTL and revives no credential, and nodes report it."""

import time
from pathlib import Path
from typing import Any

import pytest

from scripts.tests.releases import MAIN_FILES, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import Cluster, Reply, until
from testkit.cluster.wall_clocks import WallClocks, find_libfaketime

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.full,
    pytest.mark.skipif(find_libfaketime() is None, reason="requires libfaketime"),
]

HOUR_S = 3600
TTL_MS = 600_000
KEYS = [f"key{number}" for number in range(9)]


def make_cluster(service: str, root: Path) -> tuple[Cluster, WallClocks]:
    cluster = service_cluster(service, ROOT / MAIN_FILES[service], root)
    return cluster, cluster.fake_wall_clocks()


async def request(
    cluster: Cluster, index: int, path: str, body: Any = None, token: str = ""
) -> Reply:
    """Return the node's first response other than a 503."""

    async def attempt() -> Reply | None:
        headers = {"Authorization": f"Bearer {token}"} if token else None
        async with cluster.client(index, headers) as client:
            reply = await (client.get(path) if body is None else client.post(path, body))
        return reply if isinstance(reply, Reply) and reply.status != 503 else None

    reply: Reply = await until(attempt, f"a response to {path}")
    return reply


async def wait_for_status(cluster: Cluster, path: str, status: int, token: str = "") -> None:
    async def has_status() -> bool:
        replies = [await request(cluster, n, path, token=token) for n in range(cluster.size)]
        return all(reply.status == status for reply in replies)

    await until(has_status, f"{status} for {path}", poll_s=0.2)


async def wait_for_clock_warnings(cluster: Cluster, *, expected: bool) -> None:
    async def matches() -> bool:
        bodies = [(await request(cluster, n, "/readyz")).json for n in range(cluster.size)]
        return all(("clock" in str(body.get("warnings"))) == expected for body in bodies)

    await until(matches, f"clock warnings on all nodes: {expected}", poll_s=0.2)


async def restart_all(cluster: Cluster) -> None:
    cluster.power_cut()
    await cluster.start_all()


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_difference_is_reported_until_it_is_corrected(service: str, tmp_path: Path) -> None:
    cluster, clocks = make_cluster(service, tmp_path)
    async with cluster:
        clocks.set(1, -240)
        await wait_for_clock_warnings(cluster, expected=True)
        await cluster.nodes[0].wait_log("240 s behind")
        await cluster.nodes[1].wait_log("240 s ahead")
        clocks.set(1, 0)
        await wait_for_clock_warnings(cluster, expected=False)


async def test_cache_ttl_is_a_duration(tmp_path: Path) -> None:
    async def assert_ttls(*nodes: int) -> None:
        for index in nodes:
            for key in KEYS:
                ttl_ms = (await send(cluster, index, f"/read?key={key}"))["ttl_ms"]
                elapsed_ms = (time.monotonic() - started_s) * 1000
                assert TTL_MS - elapsed_ms - 5000 < ttl_ms < TTL_MS + 5000

    async def has_backups() -> bool:
        statuses = [await send(cluster, index, "/status") for index in range(3)]
        return all(status["backups"]["state"] == "in_sync" for status in statuses)

    cluster, clocks = make_cluster("cache", tmp_path)
    clocks.set(0, -HOUR_S)
    async with cluster:
        await until(has_backups)
        started_s = time.monotonic()
        for key in KEYS * 2:  # The second write is evaluated by the node that holds the line.
            await send(cluster, 0, "/write", {"key": key, "value": 1, "ttl_ms": TTL_MS})
        await assert_ttls(0, 1, 2)
        clocks.set(0, 0)
        clocks.set(1, HOUR_S)
        await assert_ttls(0, 1, 2)
        for key in ("a", "b", "c", "c"):
            await send(cluster, 1, "/write", {"key": key, "value": 1, "ttl_ms": 1000})
        for key in ("a", "b", "c"):
            await wait_for_status(cluster, f"/read?key={key}", 404)
        cluster.kill(0)  # A failover.
        await assert_ttls(1, 2)
        clocks.set(0, 2 * HOUR_S)
        (cluster.views[0].data_dir / "clock.json").unlink()  # Only the peers know the time now.
        cluster.start(0)
        await until(has_backups)
        assert await cluster.nodes[2].terminate() == 0  # A handover.
        await assert_ttls(0, 1)
        await restart_all(cluster)
        await assert_ttls(0, 1, 2)


async def test_expired_credentials_and_values_stay_expired(tmp_path: Path) -> None:
    async def assert_expired(*nodes: int) -> None:
        for index in nodes:
            assert (await request(cluster, index, "/whoami", token=token)).status == 401
            assert (await request(cluster, index, "/get?key=k")).status == 404
        statuses = {(await request(cluster, index, "/login", login)).status for index in nodes}
        assert statuses - {421} == {401}

    cluster, clocks = make_cluster("secure", tmp_path)
    async with cluster:
        await send(cluster, 0, "/v1/auth/approle/role/web", {"token_policies": "user"})
        issued = await send(cluster, 0, "/approles/web/secret-ids", {"ttl_ms": 1000})
        login = {"role_id": issued["role_id"], "secret_id": issued["secret_id"]}
        await send(cluster, 0, "/set", {"key": "k", "value": 1, "ttl_ms": 1000})
        clocks.set(0, HOUR_S)
        token = (await send(cluster, 0, "/tokens", {"roles": ["user"], "ttl_ms": 1000}))["token"]
        clocks.set(0, 0)
        await wait_for_status(cluster, "/whoami", 401, token)
        for index in (1, 0):
            clocks.set(index, -120)  # The nodes' certificates were not yet valid an hour ago.
            await assert_expired(0, 1)
        await restart_all(cluster)
        await assert_expired(0, 1)


@pytest.mark.parametrize("wrong_node", [0, 1])
async def test_store_that_began_with_a_wrong_clock_keeps_ttls_and_reports_unix_times(
    wrong_node: int, tmp_path: Path
) -> None:
    async def reports_unix_times() -> bool:
        for index in (0, 1):
            own = (await request(cluster, index, "/whoami", token=token)).json
            version = (await send(cluster, index, "/history?key=k"))["versions"][0]
            for expires_ms in (own["expires_ms"], version["expires_ms"]):
                if not started_ms - 5000 < expires_ms - TTL_MS < time.time() * 1000 + 5000:
                    return False
        return True

    cluster, clocks = make_cluster("secure", tmp_path)
    clocks.set(wrong_node, 240)  # A new certificate is valid from five minutes earlier.
    async with cluster:
        started_ms = time.time() * 1000
        await send(cluster, 0, "/set", {"key": "k", "value": 1, "ttl_ms": TTL_MS})
        token = (await send(cluster, 0, "/tokens", {"roles": ["user"], "ttl_ms": TTL_MS}))["token"]
        await wait_for_status(cluster, "/get?key=k", 200, token)
        clocks.set(wrong_node, 0)
        await until(reports_unix_times, poll_s=0.2)


async def test_queue_delays_and_ttls_ignore_the_wall_clock(tmp_path: Path) -> None:
    cluster, clocks = make_cluster("queue", tmp_path)
    async with cluster:
        clocks.set(0, -HOUR_S)
        for body, field in (("delayed", "delay_ms"), ("kept", "ttl_ms")):
            message = {"queue": "q", "body": body, "dedupe_id": body, field: TTL_MS}
            await send(cluster, 0, "/produce", message)
        for index in range(3):  # One of the three owns the queue.
            clocks.set(index, HOUR_S)
            cluster.kill(index)
            cluster.start(index)
            await cluster.ready(index)
            clocks.set(index, 0)
        message = {"queue": "q", "body": "soon", "dedupe_id": "soon", "delay_ms": 1000}
        await send(cluster, 0, "/produce", message)
        for body in ("kept", "soon"):
            consumed = await until(lambda: send(cluster, 1, "/consume?queue=q&wait_ms=1000"))
            assert consumed["body"] == body
            receipt = {"message_id": consumed["id"], "receipt": consumed["receipt"]}
            await send(cluster, 1, "/ack", receipt)
        assert await send(cluster, 1, "/consume?queue=q") is None
