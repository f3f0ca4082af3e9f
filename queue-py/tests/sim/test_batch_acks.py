"""Tests of when the client acks a whole delivery at once instead of each message separately.

A delivery is a group of messages that the server sends together, with one receipt for all of them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from message_queue.client import LeaseLost, Message
from message_queue.client.session import Session
from message_queue.node import rendering
from queue_support.sim.client_world import World, simulate

pytestmark = pytest.mark.sim

type Handler = Callable[[World, list[Message]], Awaitable[None]]


def run(root: Path, handler: Handler, *, redelivers_first: bool = False) -> list[tuple[str, bool]]:
    """Deliver three messages together, and pass them to `handler`.

    Return the operation of each request that it causes, and whether it names the whole delivery.
    """
    requests: list[tuple[str, bool]] = []
    send = Session.request

    def record(session: Session, partition: int, item: dict[str, Any], **options: Any) -> Any:
        if item["op"] != "extend":
            requests.append((item["op"], "delivery" in item))
        return send(session, partition, item, **options)

    async def scenario(world: World) -> None:
        async def work() -> None:
            async with world.client() as client, aclosing(client.consume("jobs", prefetch=3)) as it:
                await handler(world, [await anext(it) for _ in range(3)])

        await world.produce("jobs", 3)
        if redelivers_first:
            message = await world.request("GET", "/consume?queue=jobs")
            await world.request(
                "POST", "/nack", {"message_id": message["id"], "receipt": message["receipt"]}
            )
        await world.program().run(work())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Session, "request", record)
        simulate(1, root, scenario)
    return requests


async def ack_all(world: World, messages: list[Message]) -> None:
    await asyncio.gather(*(message.ack() for message in messages))
    assert await world.counts("jobs") == (0, 0, 0)


async def ack_outcomes(messages: list[Message]) -> list[type]:
    acks = (message.ack() for message in messages)
    return [type(outcome) for outcome in await asyncio.gather(*acks, return_exceptions=True)]


def test_simultaneous_acks_are_combined(tmp_path: Path) -> None:
    assert run(tmp_path, ack_all) == [("ack", True)]


def test_early_ack_does_not_wait_for_others(tmp_path: Path) -> None:
    async def handler(world: World, messages: list[Message]) -> None:
        await messages[0].ack()
        await ack_all(world, messages[1:])

    assert run(tmp_path, handler) == [("ack", False)] * 3


def test_nack_forces_separate_acks(tmp_path: Path) -> None:
    async def handler(_: World, messages: list[Message]) -> None:
        one, two, three = messages
        await asyncio.gather(one.ack(), two.nack(), three.ack())

    assert sorted(run(tmp_path, handler)) == [("ack", False), ("ack", False), ("nack", False)]


def test_only_redelivered_messages_lose_their_lease(tmp_path: Path) -> None:
    async def handler(world: World, messages: list[Message]) -> None:
        await world.request(
            "POST", "/nack", {"message_id": messages[1].id, "receipt": messages[1].receipt}
        )
        assert await world.attempts("jobs") == {1: 2}
        assert await ack_outcomes(messages) == [type(None), LeaseLost, type(None)]
        assert [message.lost for message in messages] == [False, True, False]

    assert run(tmp_path, handler) == [("ack", True)]


def test_all_messages_of_an_unknown_delivery_lose_their_lease(tmp_path: Path) -> None:
    async def handler(world: World, messages: list[Message]) -> None:
        # A killed simulated node still has its files open, so Windows could not delete them.
        world.machines[0].kill()
        world.machines[0].directory = tmp_path / "empty"
        world.machines[0].start()
        assert await ack_outcomes(messages) == [LeaseLost] * 3

    assert run(tmp_path, handler) == [("ack", True)]


def test_delivery_without_receipt_is_acked_separately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A delivery has no common receipt if it has too many runs. A redelivery is its own run."""
    monkeypatch.setattr(rendering, "MAX_RUNS", 1)
    assert run(tmp_path, ack_all, redelivers_first=True) == [("ack", False)] * 3
