"""Tests that a request without a receipt cannot end another consumer's lease, in virtual time."""

from pathlib import Path
from typing import Any

import pytest

from message_queue.core.ids import message_uuid
from queue_support.sim.client_world import World, post, simulate, stream

pytestmark = pytest.mark.sim


async def lease(world: World, queue: str, **fields: object) -> dict[str, Any]:
    """Produce two messages, and lease the first one."""
    messages = [{"body": n, **fields} for n in range(2)]
    await world.request("POST", "/produce", {"queue": queue, "messages": messages})
    return await world.request("GET", f"/consume?queue={queue}&visibility_ms=120000")


def test_request_without_a_receipt_changes_nothing(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        grouped, plain = await lease(world, "orders", group_id="g"), await lease(world, "mails")
        await world.sleep(5)  # Wait until the owners are balanced.
        both = [plain["id"], grouped["id"]]
        requests = [
            ("nack", {"message_id": plain["id"]}),
            ("nack", {"message_id": grouped["id"], "receipt": None}),
            ("extend", {"message_id": plain["id"], "visibility_ms": 1}),
            ("extend", {"message_id": grouped["id"], "visibility_ms": 0}),
            ("ack", {"message_id": grouped["id"]}),
            ("ack", {"message_ids": [grouped["id"]]}),
            ("ack", {"message_ids": both}),
            ("ack", {"message_ids": list(map(message_uuid, both))}),
            ("ack", {"message_ids": both, "receipts": [plain["receipt"], None]}),
        ]
        for machine in world.machines:
            replies = [await post(machine.addr, op, fields) for op, fields in requests]
            replies += await stream(machine.addr, *(fields | {"op": op} for op, fields in requests))
            for status, body in replies:
                assert (status, body["field"]) == (400, "receipt")
                assert "Send it" in body["detail"]
        assert await world.counts("orders") == await world.counts("mails") == (1, 1, 0)

        ack = {"message_ids": both, "receipts": [None, grouped["receipt"]]}
        results = (await world.request("POST", "/ack", ack))["results"]
        assert [result["status"] for result in results] == ["acknowledged"] * 2
        assert await world.counts("orders") == await world.counts("mails") == (1, 0, 0)

    simulate(1, tmp_path, scenario, initial_nodes=3)


def test_rejected_ack_does_not_fail_the_acks_that_arrive_with_it(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        messages = [await lease(world, "jobs", group_id=group) for group in ("a", "b", None)]
        acks = [{"op": "ack", "message_id": message["id"]} for message in messages]
        acks[1]["receipt"] = messages[1]["receipt"]
        replies = await stream(world.machines[0].addr, *acks)
        assert [status for status, _ in replies] == [400, 200, 200]

    simulate(1, tmp_path, scenario)
