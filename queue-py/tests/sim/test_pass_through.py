"""Tests that every field of `PassThrough` stays with its message on every path."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import defstruct

from message_queue.core.pass_through import PassThrough, check_format
from message_queue.core.placement.ring import partition_of
from queue_support.sim.servers import ServerCluster, simulate

pytestmark = pytest.mark.sim

SAMPLES: dict[str, list[object]] = {"headers": [{"n": 1}, {"n": 2}]}
"""Two values for each field that a producer sets. The service sets only the provenance."""


@pytest.mark.parametrize("field", sorted(set(PassThrough.__struct_fields__) - {"provenance"}))
@pytest.mark.parametrize("options", [{}, {"group_id": "g"}], ids=["plain", "group"])
def test_field_stays_with_its_message(tmp_path: Path, field: str, options: dict[str, str]) -> None:
    # The messages differ in no other metadata, so they share a meta if the field is ignored.
    batch = [{"body": n, field: value, **options} for n, value in enumerate(SAMPLES[field])]

    async def script(cluster: ServerCluster) -> None:
        async def produce(queue: str, **fields: object) -> None:
            follower = cluster.roles(queue)[-1]  # It forwards the request.
            await cluster.call("POST", "/produce", {"queue": queue, **fields}, via=follower)

        async def receive_and_return(queue: str) -> list[dict[str, Any]]:
            path = f"/consume?queue={queue}&max=10&whole_groups=true&wait_ms=2000"
            messages: list[dict[str, Any]] = []
            while len(messages) < len(batch):
                messages += (await cluster.call("GET", path))["messages"]
            assert [message.get(field) for message in messages] == SAMPLES[field], queue
            for message in messages:
                await cluster.call(
                    "POST", "/nack", {"message_id": message["id"], "receipt": message["receipt"]}
                )
            return messages

        async def wait_for_batch(queue: str) -> None:
            def count_messages() -> int:
                leader = cluster.roles(queue)[0].node.leaders[partition_of(queue)]
                state = leader.machine.queues.table.by_name.get(queue)
                return state.held if state else 0

            await cluster.until(lambda: count_messages() == len(batch))

        for message in batch:
            await produce("single", **message)
        await receive_and_return("single")
        await produce("batch", messages=batch)
        for _ in ("first delivery", "redelivery"):
            await receive_and_return("batch")

        await cluster.call("PUT", "/topics/events", {})
        await cluster.call("PUT", "/topics/events/subscriptions/jobs", {})
        await cluster.call("PUT", "/queues/jobs", {"max_deliveries": 1})
        await cluster.call("POST", "/publish", {"topic": "events", "messages": batch})
        for _ in ("published", "redriven"):
            await cluster.call("POST", "/queues/jobs/redrive", {})
            await wait_for_batch("jobs")
            assert (await receive_and_return("jobs"))[0]["topic"] == "events"
            await wait_for_batch("jobs.dead")
            assert (await receive_and_return("jobs.dead"))[0]["source"] == "jobs"

        cluster.cut_power()
        await cluster.start()
        for queue in ("single", "batch", "jobs.dead"):
            await receive_and_return(queue)

        page, records = {"next": ""}, []
        while "next" in page:
            page = await cluster.call("GET", f"/admin/backup?after={page['next']}")
            records += [each for each in page["records"] if each.get("queue") == "jobs.dead"]
        copies = [each | {"queue": "restored"} for each in records]
        await cluster.call("POST", "/admin/restore", {"run": 1, "offset": 0, "records": copies})
        assert (await receive_and_return("restored"))[0]["source"] == "jobs"

    simulate(1, tmp_path, script)


@pytest.mark.parametrize(
    "fields", [PassThrough.__struct_fields__[1:], (*PassThrough.__struct_fields__, "unlisted")]
)
def test_format_with_other_fields_is_rejected(fields: tuple[str, ...]) -> None:
    with pytest.raises(TypeError, match="Adding a message field"):
        check_format(defstruct("Format", ("body", *fields)), "body")
