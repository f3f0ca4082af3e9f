"""Programs whose types a type checker must infer. `make types` checks them, and they never run."""

from dataclasses import dataclass
from typing import Any, assert_type

import msgspec

import message_queue
from message_queue import blocking


@dataclass
class Invoice:
    order: int


class Resize(msgspec.Struct, tag=True):
    path: str


class Delete(msgspec.Struct, tag=True):
    path: str


async def work_with_asyncio(q: message_queue.QueueClient) -> None:
    async for invoice in q.consume("invoices", type=Invoice):
        async with invoice as entered:
            assert_type(entered.body, Invoice)
    async for job in q.consume("pictures", type=Resize | Delete):
        assert_type(job.body, Resize | Delete)
    async for message in q.consume("jobs"):
        assert_type(message, message_queue.Message)
        assert_type(message.body, Any)


def work_without_asyncio(q: blocking.QueueClient) -> None:
    for invoice in q.consume("invoices", type=Invoice):
        with invoice as entered:
            assert_type(entered.body, Invoice)
    for job in q.consume("pictures", type=Resize | Delete):
        assert_type(job.body, Resize | Delete)
    for message in q.consume("jobs"):
        assert_type(message, blocking.Message)
        assert_type(message.body, Any)
    q.stop_consuming()
