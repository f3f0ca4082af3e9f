"""The current code takes over the data directories that real nodes of a release wrote.

By default, only the last release runs. `TESTED_RELEASES=all` runs every release.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path

import pytest

from scripts.tests.released_states import STATES, receive
from scripts.tests.releases import (
    MAIN_FILES,
    TESTED_VERSIONS,
    install,
    main_file_of,
    send,
    service_cluster,
    versions_since,
)
from testkit.cluster import Cluster, NodeProcess, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def stop(nodes: list[NodeProcess], signal_name: str) -> None:
    """Send SIGTERM or SIGKILL to the nodes at the same time, and wait until they have exited."""
    if signal_name == "SIGTERM":
        await asyncio.gather(*(node.terminate() for node in nodes if node.running))
    else:
        for node in nodes:
            node.kill_nowait()
        for node in nodes:
            node.kill()


async def list_waiters(cluster: Cluster) -> list[str]:
    lock = await send(cluster, 0, "/locks/exclusive")
    return [waiter["client_id"] for waiter in lock["waiters"]]


@asynccontextmanager
async def waiting_for_lock(cluster: Cluster) -> AsyncIterator[None]:
    """Keep a request of the client `waiter` in the queue of a held lock."""
    request = {
        "lock_name": "exclusive",
        "client_id": "waiter",
        "request_id": "r",
        "wait_ms": 60_000,
    }
    task = asyncio.create_task(send(cluster, 0, "/acquire", request))
    try:
        await until(partial(list_waiters, cluster), "the waiter")
        yield
    finally:
        task.cancel()


async def check_revocation(cluster: Cluster) -> None:
    await send(cluster, 0, "/acquire", {"lock_name": "x", "client_id": "z"})
    request = {"lock_name": "x", "client_id": "z", "revoke": True, "request_id": "revoke"}
    await send(cluster, 0, "/release", request)
    assert (await send(cluster, 0, "/keepalive", {"client_id": "z"}, status=409))["lost"] == ["x"]


async def check_body_filters(cluster: Cluster) -> None:
    subscription = {"filter": {"$body": {"matches": {"n": [1]}}}}
    await send(cluster, 0, "/topics/numbers/subscriptions/ones", subscription, method="PUT")
    messages = [{"body": {"n": number}} for number in range(2)]
    await send(cluster, 1, "/publish", {"topic": "numbers", "messages": messages})
    assert (await receive(cluster, "ones"))["body"] == {"n": 1}


async def check_web_counters(cluster: Cluster) -> None:
    await send(cluster, 0, "/incr", {"key": "absent", "create": False}, status=404)
    request, headers = {"key": "counter", "create": False}, {"Idempotency-Key": "web"}
    assert (await send(cluster, 0, "/incr", request, headers=headers))["value"] == 3


# Features that a cluster of an early release lacked, and that depend on all members.
FEATURE_CHECKS = {
    "lock": [check_revocation],
    "queue": [check_body_filters],
    "cache": [check_web_counters],
    "secure": [],
}


async def has_one_cluster_id(cluster: Cluster) -> bool:
    statuses = [await send(cluster, index, "/status") for index in range(cluster.size)]
    cluster_ids = {status["directory"]["cluster_id"] for status in statuses}
    return len(cluster_ids) == 1 and None not in cluster_ids


@pytest.mark.parametrize("signal_name", ["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("version", TESTED_VERSIONS)
@pytest.mark.parametrize("service", MAIN_FILES)
async def test_data_is_whole_after_all_nodes_have_stopped(
    service: str, version: str, signal_name: str, tmp_path: Path
) -> None:
    state = STATES[service](version)
    # With the default flags, these few writes stay in the logs. One case adds a Raft snapshot.
    flags = ["--snapshot_entries=5"] if (service, signal_name) == ("lock", "SIGTERM") else []
    main_file = main_file_of(service, version)
    async with service_cluster(service, main_file, tmp_path, flags=lambda _: flags) as cluster:
        await state.write(cluster)
        # The last node misses some writes. An early cache cannot write a key without its home.
        if service != "cache" or version in versions_since("0.3.0"):
            await stop(cluster.nodes[-1:], signal_name)
        await state.write_more(cluster)
        async with waiting_for_lock(cluster) if service == "lock" else nullcontext():
            await stop(cluster.nodes, signal_name)

        install(cluster, main_file_of(service))
        await cluster.start_all()
        if service == "lock":  # This comes first, because a waiter has only 10 s to reconnect.
            assert await list_waiters(cluster) == ["waiter"]
        await state.check(cluster)
        await until(partial(has_one_cluster_id, cluster), "a cluster ID")
        for check_feature in FEATURE_CHECKS[service]:
            await check_feature(cluster)
        # A repair from the peers would hide that a node could not read its own files.
        assert not [path for view in cluster.views for path in view.data_dir.glob("damaged-*")]
