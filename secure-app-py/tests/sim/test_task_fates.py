"""An unexpected exception in each long-lived task of a real node, the witness and the client."""

from unittest import mock

import pytest

from secure_store.storage.audit.audit_worker import SinkWorker
from store_support.liveness import StoreLiveness
from store_support.simulated_pair import SimulatedPair, simulated
from testkit.sim.task_fates import PLANTED, Fate, PlantedError, TaskFates

pytestmark = [pytest.mark.sim, pytest.mark.full]

# The tasks that do not restart. Only one that guards durable state or safety may halt the node.
NODE_FATES = {
    "poll_access_files": Fate.HALTS,
    "Engine._tick_loop": Fate.HALTS,
    "serve_links_only.<locals>.accept_pinned": Fate.ENDS,
    "SecureApi.open_stream": Fate.ENDS,
}


@simulated(has_witness=True, is_started=False)
async def test_no_task_stops_silently(pair: SimulatedPair) -> None:
    pair.expected_errors.append(PLANTED)
    tasks = TaskFates(StoreLiveness(pair), "secure_store")
    with tasks.recording():
        await tasks.recover()
        async with pair.client() as store:
            await store.set("key", 1)
            await tasks.check({}, in_clients=True)
            assert "PeerLinks._dial" in await tasks.check(NODE_FATES)


@simulated()
async def test_node_halts_if_its_audit_thread_fails(pair: SimulatedPair) -> None:
    pair.expected_errors.append(PLANTED)
    with mock.patch.object(SinkWorker, "_reset_sync_deadline", side_effect=PlantedError(PLANTED)):
        await pair.get(pair.b, "/get?key=a")
        await pair.until(lambda: pair.b.exit_codes == [1], 10)
