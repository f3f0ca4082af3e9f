"""An unexpected exception in each long-lived task of a real node and of the client."""

from contextlib import aclosing
from pathlib import Path

import pytest

from message_queue.client import QueueClient
from message_queue.client.dialer import Dialer
from message_queue.client.link import Link
from queue_support.sim.liveness import QueueLiveness
from queue_support.sim.servers import ADMIN_TOKEN, ServerCluster, simulate
from testkit.sim.task_fates import PLANTED, Fate, PlantedError, TaskFates

pytestmark = [pytest.mark.sim, pytest.mark.full]

# The tasks that do not restart. Only one that guards durable state or safety may halt the node.
NODE_FATES = {
    "SegmentLog._write_loop": Fate.HALTS,
    "SegmentLog._monitor_loop": Fate.HALTS,
    "ExtentRecorder.sync_periodically": Fate.HALTS,
    "OpenDirectory._follow_repair": Fate.HALTS,
    "OpenDirectory._watch_files": Fate.HALTS,
    "Compactor.run": Fate.HALTS,
    "scan_periodically": Fate.HALTS,
    "QueueNode._tick_loop": Fate.HALTS,
    "Handlers.stream": Fate.ENDS,
    "_Stream._feed": Fate.ENDS,
    "PeerTransport.accept": Fate.ENDS,
}


def test_no_task_stops_silently(tmp_path: Path) -> None:
    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append(PLANTED)
        (tmp_path / "secret").write_text("two\nlines")
        cluster.flags.append(f"--cluster_secret_file={tmp_path / 'secret'}")
        tasks = TaskFates(QueueLiveness(cluster, cluster.servers[:3]), "message_queue")
        with tasks.recording():
            await tasks.recover()
            async with (
                cluster.client() as client,
                aclosing(client.consume("jobs", visibility_ms=6000)) as messages,
            ):
                await client.produce("jobs", "long")
                async with await anext(messages) as message:
                    assert await tasks.check({}, in_clients=True) == {"LeaseKeeper.run"}
                    assert not message.lost
                assert "PeerLinks._follow_secret_file" in await tasks.check(NODE_FATES)

    simulate(0, tmp_path, script, size=3, is_started=False)


@pytest.mark.parametrize(("owner", "name"), [(Link, "open"), (Dialer, "learn_addresses")])
def test_client_connects_after_an_exception(tmp_path: Path, monkeypatch, owner, name) -> None:
    function, errors = getattr(owner, name), [PlantedError(PLANTED)]

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return function(*arguments)

    async def script(cluster: ServerCluster) -> None:
        cluster.expected_errors.append(PLANTED)
        monkeypatch.setattr(owner, name, fail_once)
        async with QueueClient(cluster.servers[0].addr, token=ADMIN_TOKEN) as client:
            await client.produce("jobs", 1)
        assert len(cluster.errors) == 1

    simulate(0, tmp_path, script, size=1)
