"""An outage of the backing store (an HTTP *origin*), during which all nodes are killed."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cache_support.origin_servers import http_origin
from cache_support.processes import LONG_LEASE, MAIN, argv, until, wait_connected
from testkit.cluster import Cluster, NoReply, Reply

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def json_of(reply: Any, status: int = 200) -> Any:
    """Await a request, assert that its response has `status`, and return the JSON body."""
    response = await reply
    assert isinstance(response, Reply), response
    assert response.status == status, (response.status, response.text)
    return response.json


async def test_cache_misses_fail_but_writes_survive_during_outage(tmp_path: Path) -> None:
    async with (
        http_origin() as origin,
        Cluster(argv(f"--store={origin.url}", LONG_LEASE), 2, root=tmp_path) as cluster,
        cluster.client(0) as a,
        cluster.client(1) as b,
    ):
        await wait_connected(cluster)
        origin.values = {"old": b"1", "unread": b"1"}
        await json_of(a.get("/read?key=old"))
        origin.error_status = 500
        assert (await json_of(a.get("/read?key=old")))["hit"] is True  # Hits still work.
        written = await json_of(a.post("/write", {"key": "old", "value": 2}))
        assert written["version"] == 2
        async with cluster.client(1) as impatient:  # The 503 may take longer than this timeout.
            unread = await impatient.get("/read?key=unread", timeout_s=1.0)
            assert isinstance(unread, NoReply) or unread.status == 503, unread
        cluster.power_cut()
        for index in range(2):
            cluster.start(index)
        await wait_connected(cluster)

        async def reports_outage() -> bool:
            replies = [await client.get("/readyz") for client in (a, b)]
            return any(
                isinstance(reply, Reply) and "returned 500" in reply.text for reply in replies
            )

        await until(reports_outage, "a home reports the outage")

        async def serves_newest() -> bool:
            reply = await b.get("/read?key=old", timeout_s=10)
            assert isinstance(reply, Reply), reply
            assert reply.status == 503 or reply.json["value"] == 2
            return reply.status == 200

        await until(serves_newest, "the write is recovered from the log")
        unread = await b.get("/read?key=unread", timeout_s=10)
        assert isinstance(unread, Reply)
        assert (unread.status, unread.json["definite"]) == (503, True)
        assert "The store is unavailable" in unread.json["reason"]
        assert "GET returned 500" in unread.json["reason"]
        origin.error_status = 0

        async def stored() -> bool:
            return origin.values == {"old": b"2", "unread": b"1"}

        await until(stored, "the write reaches the origin")
        assert (await json_of(b.get("/read?key=unread")))["value"] == 1


def test_missing_redis_package_exits_with_status_2(tmp_path: Path) -> None:
    # Hide the redis package from the child process.
    (tmp_path / "sitecustomize.py").write_text(
        "import importlib.util as u\nfind = u.find_spec\n"
        "u.find_spec = lambda name, *rest: None if name == 'redis' else find(name, *rest)\n"
    )
    result = subprocess.run(
        [
            sys.executable,
            str(MAIN),
            "--addr=127.0.0.1:1",
            "--id=a",
            "--store=redis://127.0.0.1",
            f"--data_dir={tmp_path / 'data'}",
        ],
        capture_output=True,
        text=True,
        env={"PYTHONPATH": str(tmp_path)},
        timeout=60,
        check=False,
    )
    assert result.returncode == 2
    assert (
        result.stderr.strip()
        == "main.py: error: --store: Redis requires redis-py: pip install redis"
    )
    assert not (tmp_path / "data").exists()
