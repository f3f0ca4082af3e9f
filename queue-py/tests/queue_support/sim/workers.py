"""Workers and producers that run in the background of a simulated world."""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Any

import aiohttp

from message_queue.client import Message
from queue_support.sim.client_world import Program, World

FOREVER_S = 1e6


def start_consumer(
    world: World,
    queue: str,
    job_s: Callable[[Message], float],
    handlers: int = 1,
    **options: Any,
) -> Program:
    """Start the manual's loop, or with several `handlers` one that hands messages to tasks.

    `job_s` returns the duration of a message's job, and `options` are passed to `consume`.
    """

    async def work() -> None:
        slots = asyncio.Semaphore(handlers)

        async def handle(message: Message) -> None:
            async with slots, message:
                await asyncio.sleep(job_s(message))

        async with world.client() as client, asyncio.TaskGroup() as tasks:
            async for message in client.consume(queue, **options):
                if handlers == 1:
                    await handle(message)
                else:
                    tasks.create_task(handle(message))

    program = world.program(f"worker{len(world.programs)}")
    program.run(work())
    return program


def start_producer(
    world: World, queue: str, interval_s: float, burst: int = 1, groups: int = 0, **fields: Any
) -> None:
    """Produce `burst` numbered messages after each interval, spread over `groups` groups."""

    async def produce() -> None:
        async with world.client() as client:
            for number in count():
                group_id = f"group{number % groups}" if groups else None
                await client.produce(queue, number, group_id=group_id, **fields)
                if (number + 1) % burst == 0:
                    await asyncio.sleep(interval_s)

    world.program(f"producer{len(world.programs)}").run(produce())


def start_http_consumer(world: World, queue: str, job_s: float, limit: int = 1) -> None:
    """Start a worker that receives up to `limit` messages at a time and never extends a lease."""

    async def work() -> None:
        while True:
            page = await world.request("GET", f"/consume?queue={queue}&max={limit}&wait_ms=2500")
            for message in page["messages"] if page else ():
                await asyncio.sleep(job_s)
                body = {"message_id": message["id"], "receipt": message["receipt"]}
                await _ack(world, body)

    world.program(f"worker{len(world.programs)}").run(work())


async def _ack(world: World, body: dict[str, str]) -> None:
    """Send an ack once. Unlike `World.request`, accept the rejection of a late one."""
    machine = next(machine for machine in world.machines if machine.node is not None)
    async with aiohttp.request("POST", f"http://{machine.addr}/ack", json=body) as response:
        assert response.status in (200, 404, 409, 503)
