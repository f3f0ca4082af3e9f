"""Write a fixed set of data to a cluster of each service, and check that it is still there.

To record the stored format of a release as `<service>/tests/fixtures/cluster_<commit>.tar.xz`:

    PYTHONPATH=scripts .venv/bin/python -m scripts.tests.released_data COMMIT
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

from scripts.tests.releases import MAIN_FILES, extract_release, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import until

VALUES = ["Balikpapan", "订单", {"nested": [1, 2.5, None]}, 12345678901234567890]


def fixture_path(service, commit):
    """Return the path of the archive with the data directories that `commit` wrote."""
    return (
        ROOT / MAIN_FILES[service].partition("/")[0] / "tests/fixtures" / f"cluster_{commit}.tar.xz"
    )


async def write_locks(cluster):
    await send(cluster, 0, "/acquire", {"lock_name": "exclusive", "client_id": "a"})
    for client in ("a", "b"):
        request = {"lock_name": "shared", "lock_type": "shared", "client_id": client}
        await send(cluster, 0, "/acquire", request)
    await send(cluster, 0, "/acquire", {"lock_name": "released", "client_id": "a"})
    await send(cluster, 0, "/release", {"lock_name": "released", "client_id": "a"})


async def check_locks(cluster):
    locks = (await send(cluster, 0, "/locks"))["locks"]
    holders = {
        lock["lock_name"]: [holder["client_id"] for holder in lock["holders"]] for lock in locks
    }
    assert holders == {"exclusive": ["a"], "shared": ["a", "b"]}
    highest_token = max(holder["fencing_token"] for lock in locks for holder in lock["holders"])
    grant = await send(cluster, 0, "/acquire", {"lock_name": "released", "client_id": "c"})
    # The released lock used one more token after the highest one that is still held.
    assert grant["fencing_token"] > highest_token + 1


async def write_messages(cluster):
    for body in ("acknowledged", *VALUES):
        await send(cluster, 0, "/produce", {"queue": "jobs", "body": body, "headers": {"a": "b"}})
    await send(cluster, 0, "/produce", {"queue": "jobs", "body": "urgent", "priority": 9})
    for expected in ("urgent", "acknowledged"):
        message = await send(cluster, 0, "/consume?queue=jobs")
        assert message["body"] == expected
        await send(cluster, 0, "/ack", {"message_id": message["id"], "receipt": message["receipt"]})


async def check_messages(cluster):
    messages = (await send(cluster, 0, "/consume?queue=jobs&max=100&wait_ms=9000"))["messages"]
    assert [(message["body"], message["headers"]) for message in messages] == [
        (value, {"a": "b"}) for value in VALUES
    ]


async def write_cache(cluster):
    for number, value in enumerate(VALUES):
        await send(cluster, 0, "/write", {"key": f"key{number}", "value": "overwritten"})
        await send(cluster, 1, "/write", {"key": f"key{number}", "value": value})


async def check_cache(cluster):
    for number, value in enumerate(VALUES):
        assert (await send(cluster, 2, f"/read?key=key{number}"))["value"] == value


async def wait_for_replica(cluster):
    """Wait until the store's replica has caught up.

    A restarted replica is ready before it reconnects. A write waits only one second for the
    replica, which then returns the previous value.
    """

    async def has_caught_up():
        statuses = [await send(cluster, index, "/status") for index in range(cluster.size)]
        return any(status.get("link") == "live" and status["in_step"] for status in statuses)

    await until(has_caught_up, "the replica to catch up")


async def write_secrets(cluster):
    await wait_for_replica(cluster)
    for value in VALUES:
        await send(cluster, 0, "/set", {"key": "app/secret", "value": value})
    await send(cluster, 0, "/tokens", {"roles": ["user"], "name": "ci"})
    await send(cluster, 0, "/v1/secret/metadata/app/secret", {"custom_metadata": {"a": "b"}})


async def check_secrets(cluster):
    await wait_for_replica(cluster)
    for node in range(cluster.size):
        for version, value in enumerate(VALUES, 1):
            response = await send(cluster, node, f"/get?key=app/secret&version={version}")
            assert response["value"] == value
    metadata = await send(cluster, 0, "/v1/secret/metadata/app/secret")
    assert metadata["data"]["custom_metadata"] == {"a": "b"}
    assert "ci" in [token["name"] for token in (await send(cluster, 0, "/tokens"))["tokens"]]
    await send(cluster, 0, "/set", {"key": "app/secret", "value": "new"})


WRITERS = {
    "lock": write_locks,
    "queue": write_messages,
    "cache": write_cache,
    "secure": write_secrets,
}
CHECKS = {
    "lock": check_locks,
    "queue": check_messages,
    "cache": check_cache,
    "secure": check_secrets,
}


async def record(service, commit, root):
    """Run a release, write the data, kill all nodes, and archive their data directories."""
    main_file = extract_release(commit, MAIN_FILES[service], root)
    async with service_cluster(service, main_file, root) as cluster:
        await WRITERS[service](cluster)
        cluster.power_cut()
        with tarfile.open(fixture_path(service, commit), "w:xz") as archive:
            for view in cluster.views:
                archive.add(view.data_dir, view.data_dir.name, filter=omit_disk_reserve)


def omit_disk_reserve(member):
    """Leave out the files that only reserve disk space. A node creates them again."""
    return None if "reserve" in member.name else member


if __name__ == "__main__":
    for name in MAIN_FILES:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(record(name, sys.argv[1], Path(directory)))
