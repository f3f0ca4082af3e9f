"""The join and discovery requests of the queue and the cache, which carry the cluster secret."""

import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from scripts.tests.releases import main_file_of
from scripts.tests.strangers import OK, Answer, run_stranger
from testkit.cluster import Cluster, NodeView, until
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]

TWO_LINES = "first+line/\r\nsecond==\n"
# What a node of the last release responds to a request without the secret.
DEMAND = Answer(403, b'{"error": "Cluster secret required"}', (("Server", "message-queue"),))


def create_cluster(
    service: str,
    root: Path,
    secret: str,
    versions: Sequence[str | None],
    flags: Callable[[NodeView], list[str]],
) -> Cluster:
    (root / "secret").write_bytes(secret.encode())

    def argv(view: NodeView) -> list[str]:
        return [
            sys.executable,
            str(main_file_of(service, versions[view.index])),
            f"--id=node{view.index}",
            f"--addr={view.bind()}",
            f"--data_dir={view.data_dir}",
            f"--cluster_secret_file={root / 'secret'}",
            *flags(view),
        ]

    return Cluster(argv, len(versions), root=root)


def list_peers(view: NodeView) -> list[str]:
    return [f"--peers={','.join(view.real_addresses())}"]


@pytest.mark.parametrize(
    ("secret", "member", "joiner"),
    [(TWO_LINES, None, None), ("é\ttab", LAST_VERSION, None), ("é\ttab", None, LAST_VERSION)],
    ids=["line-breaks", "old-member", "old-joiner"],
)
@pytest.mark.parametrize("service", ["queue", "cache"])
async def test_node_joins(service, secret, member, joiner, tmp_path: Path) -> None:
    def flags(view: NodeView) -> list[str]:
        return [f"--join={view.real(0)}"] if view.index else []

    async with (
        create_cluster(service, tmp_path, secret, (member, joiner), flags) as cluster,
        cluster.client(0) as client,
    ):
        path = "/members" if service == "cache" else "/ring"
        assert cluster.views[1].bind() in (await client.get(path)).text


async def test_secret_with_line_breaks_links_to_the_last_release(tmp_path: Path) -> None:
    async with (
        create_cluster("cache", tmp_path, TWO_LINES, (None, LAST_VERSION), list_peers) as cluster,
        cluster.client(0) as new,
        cluster.client(1) as old,
    ):
        assert (await new.post("/write", {"key": "a", "value": 1})).status == 200
        assert (await old.get("/read?key=a")).json["value"] == 1


@pytest.mark.parametrize("answer", [OK, DEMAND], ids=["ok", "demand"])
async def test_discovery_keeps_the_secret_from_a_stranger(answer, tmp_path: Path) -> None:
    async with create_cluster("queue", tmp_path, TWO_LINES, [None] * 3, list_peers) as cluster:
        cluster.kill(2)
        port = int(cluster.views[2].bind().rpartition(":")[2])
        with run_stranger(answer, port=port) as stranger:
            # The links retry at most 20 times per second, so discovery runs at least twice.
            await until(lambda: len(stranger.paths) >= 60)
        assert not any("secret" in name for name in stranger.header_names)
        assert cluster.nodes[0].running
        assert cluster.nodes[1].running


@pytest.mark.parametrize("service", ["queue", "cache"])
async def test_joining_node_keeps_the_secret_from_a_stranger(service, tmp_path: Path) -> None:
    with run_stranger(DEMAND) as stranger:
        flags = [f"--join={stranger.address}"]
        with closing(create_cluster(service, tmp_path, "one", [None], lambda _: flags)) as cluster:
            cluster.prepare()
            cluster.start(0)
            await until(lambda: "yet: " in cluster.nodes[0].output())
    assert stranger.paths
    assert not any("secret" in name for name in stranger.header_names)
