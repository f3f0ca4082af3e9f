"""Simulations of late acks, dead letters, and message IDs after a restore."""

import json
import shutil
from pathlib import Path
from uuid import UUID

import pytest

from message_queue.core.ids import message_uuid
from message_queue.core.operations import AckStatuses, Purge, Redrive, ShowQueue
from queue_support.sim.scripted import ScriptedCluster, bodies, run_script

pytestmark = [pytest.mark.sim, pytest.mark.full]

MOVED = AckStatuses((409,), moved=(0,))


@pytest.mark.parametrize("restore", [True, False], ids=["restored", "bootstrapped"])
def test_ids_of_another_history_are_not_reused(tmp_path: Path, restore: bool) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        if restore:
            cluster.power_cut()
            for machine in cluster.machines:
                shutil.copytree(machine.directory, f"{machine.directory}.copy")
            await cluster.start_all()
        [old_id] = await cluster.produce("jobs", "old")
        for machine in cluster.machines:
            machine.erase()
            if restore:
                shutil.copytree(f"{machine.directory}.copy", machine.directory)
        await cluster.start_all()
        [new_id] = await cluster.produce("jobs", "new")
        assert new_id != old_id
        for machine in cluster.machines:
            assert (await cluster.ack(old_id, via=machine)).statuses == (404,)
        cluster.roles("jobs")[0].kill()
        assert [message["id"] for message in await cluster.consume("jobs")] == [new_id]
        uuid = message_uuid(new_id)
        assert UUID(uuid).version == 4
        assert (await cluster.ack(uuid)).statuses == (200,)

    run_script(tmp_path, script)


def test_ack_of_a_dead_letter_is_rejected_also_by_the_next_owner(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=100)
        await cluster.produce("jobs", "charge")
        [message] = await cluster.consume("jobs")
        await cluster.sleep(0.5)
        assert await cluster.ack(message["id"], message["receipt"]) == MOVED
        cluster.roles("jobs")[0].kill()
        await cluster.consume("jobs")
        assert await cluster.ack(message["id"], message["receipt"]) == MOVED
        assert bodies(await cluster.consume("jobs.dead")) == ["charge"]

    run_script(tmp_path, script)


def test_ack_during_a_move_either_takes_effect_or_is_rejected(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=20)
        rejected = []
        for delay_ms in range(10, 90):
            await cluster.produce("jobs", delay_ms)
            [message] = await cluster.consume("jobs")
            await cluster.sleep(delay_ms / 1000)
            if (await cluster.ack(message["id"], message["receipt"])).statuses != (200,):
                rejected.append(delay_ms)
        await cluster.sleep(0.5)
        assert 0 < len(rejected) < 80
        assert bodies(await cluster.consume("jobs.dead")) == rejected

    run_script(tmp_path, script)


def test_sqs_queue_moves_a_message_only_at_the_next_receive(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=100, sqs={})
        await cluster.produce("jobs", "slow", "failed")
        slow, failed = await cluster.consume("jobs")
        await cluster.sleep(1)
        assert (await cluster.ack(slow["id"], slow["receipt"])).statuses == (200,)
        assert await cluster.consume("jobs") == []
        assert bodies(await cluster.consume("jobs.dead", wait_ms=1000)) == ["failed"]
        await cluster.sleep(0.1)
        assert await cluster.ack(failed["id"], failed["receipt"]) == MOVED

    run_script(tmp_path, script)


def test_dead_letters_keep_group_and_timestamp_and_are_redriven_in_order(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("jobs", max_deliveries=1, visibility_ms=100)
        await cluster.produce("jobs", *range(400), group_id="g")
        originals = await cluster.consume("jobs", whole_groups=True)
        await cluster.sleep(1)
        [letter] = await cluster.consume("jobs.dead", visibility_ms=100)
        assert (letter["group_id"], letter["enqueued_at"]) == ("g", originals[0]["enqueued_at"])
        await cluster.sleep(0.5)
        assert (await cluster.call(Redrive("jobs.dead")))["messages"] == 400
        assert bodies(await cluster.consume("jobs", whole_groups=True)) == list(range(400))

    run_script(tmp_path, script)


def test_moves_do_not_recreate_deleted_sqs_queues(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        await cluster.configure("dead", sqs={})
        for queue in ("kept", "deleted"):
            await cluster.configure(queue, max_deliveries=1, dead_letter="dead", sqs={})
            await cluster.produce(queue, queue)
            await cluster.consume(queue, visibility_ms=0)
            await cluster.consume(queue, wait_ms=300)
        await cluster.call(Purge("deleted", delete=True))
        result = await cluster.call(Redrive("dead", must_exist=True))
        assert (result["messages"], result["missing"]) == (1, ["deleted"])
        assert (await cluster.request(ShowQueue("deleted"))).status == 404
        assert bodies(await cluster.consume("dead")) == ["deleted"]

        await cluster.call(Purge("dead", delete=True))
        await cluster.consume("kept", visibility_ms=0)
        assert bodies(await cluster.consume("kept", wait_ms=2000)) == ["kept"]
        response = await cluster.request(ShowQueue("dead"))
        assert json.loads(response.body)["error"] == "No such queue"

    run_script(tmp_path, script)


def test_ack_can_require_a_lease_and_a_queue_pattern(tmp_path: Path) -> None:
    async def script(cluster: ScriptedCluster) -> None:
        [message_id] = await cluster.produce("jobs", 1)
        [expired] = await cluster.consume("jobs", visibility_ms=100)
        await cluster.sleep(0.5)
        late = await cluster.ack(message_id, expired["receipt"], require_lease=True)
        assert late == AckStatuses((409,))
        [current] = await cluster.consume("jobs")
        assert (await cluster.ack(message_id, queues=("job?", "[j]obs", "x*"))).statuses == (404,)
        result = await cluster.ack(
            message_id, current["receipt"], require_lease=True, queues=("j*",)
        )
        assert result.statuses == (200,)

    run_script(tmp_path, script)
