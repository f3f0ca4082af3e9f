"""Test that a cluster started with `--classroom` works and logs each step."""

from pathlib import Path

import pytest

from lock_support.cluster import CLASSROOM_DEADLINE_S, make_cluster
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]


async def test_classroom_mode_logs_election_steps(tmp_path: Path) -> None:
    flags = ("--classroom", "--heartbeat_ms=200")
    async with make_cluster(tmp_path, election_timeout_ms=2_000, extra_flags=flags) as cluster:
        old_leader = await cluster.leader()
        reply = await cluster.request(
            old_leader, "/acquire", {"lock_name": "a", "client_id": "klien-A"}
        )
        assert reply.status == 200
        cluster.kill(old_leader)
        others = tuple(index for index in range(3) if index != old_leader)
        new_leader = await cluster.leader(others, CLASSROOM_DEADLINE_S)

        def commit_is_logged() -> bool:
            return (
                ": stored on node"
                in cluster.nodes[new_leader].output().partition("WON election")[2]
            )

        await until(commit_is_logged)
        await cluster.nodes[new_leader].wait_log(
            "a (exclusive): granted to klien-A, fencing token 1"
        )
        output = cluster.nodes[new_leader].output()
    assert f"no heartbeat from node{old_leader + 1}: election in 1 s" in output
    assert "would vote for me: 2 of 3" in output
