"""The argument of the table's steps, and helpers that work with both kinds of Python client."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AsyncExitStack
from itertools import batched
from random import Random
from typing import Any, Final

from testkit.bench.wide.session import Session
from testkit.cluster.client_calls import resolve
from testkit.fixtures.services import TOKEN

CONCURRENT_CALLS: Final = 50
_END: Final = object()


class Case:
    """The inputs and the state of one row at one size. The table's steps call it `x`.

    Attributes:
        size: The bytes of `value`.
        count: The number of items.
        name: A name for a key, a queue or a lock, which stays the same for all calls.
        new_name: Another such name, which changes before each call.
        names: `count` further names. All names are random, so they sort among unrelated ones.
        children: `count` names that start with `name` and a slash.
        value: Random text.
        values: `value`, repeated `count` times.
        records: A JSON value with `count` small objects.
        admin: An asyncio client for the steps that are not measured.
        interface: The interface that is being measured.
        client: That interface's client. HTTP and the commands use `http` and `run` instead.
        token: The token that `http` and `run` send to the store.
        shared: The result of the row's `setup`.
        prepared: The result of the row's `prepare`.
        cleanups: Callbacks that run after the case's last call.
    """

    def __init__(self, session: Session, seed: str, size: int, count: int) -> None:
        self._random = Random(f"{seed} {size} {count}")
        self.session = session
        self.size = size
        self.count = count
        self.name = self.create_name()
        self.new_name = self.create_name()
        self.names = [self.create_name() for _ in range(count)]
        self.children = [f"{self.name}/key_{name}" for name in self.names]
        self.value = self._random.randbytes(size).hex()[:size]
        self.values = [self.value] * count
        self.records = [{"id": name, "price": 9.5, "tags": [1, 2]} for name in self.names]
        self.admin: Any = session.admin
        self.interface = ""
        self.client: Any = None
        self.token = TOKEN
        self.shared: Any = None
        self.prepared: Any = None
        self.cleanups = AsyncExitStack()

    def create_name(self) -> str:
        """Return a random name that every service accepts."""
        return f"n{self._random.randbytes(8).hex()}"

    async def http(self, route: str, content: bytes | None = None, /, **fields: Any) -> Any:
        """Send a request. See `Session.request`."""
        return await self.session.request(route, content, fields, self.token)

    def run(self, command: str, /, *arguments: object, stdin: str = "") -> str:
        """Run a subcommand, such as "token list", and return its output."""
        return self.session.run([*command.split(), *map(str, arguments)], stdin, self.token)

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the background until the case ends. Its failure fails the case."""
        task = asyncio.create_task(coroutine)

        async def stop() -> None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

        self.cleanups.push_async_callback(stop)


async def for_each[T](items: Iterable[T], call: Callable[[T], Awaitable[Any]]) -> list[Any]:
    """Make an asyncio call for each item, several at a time, and return the results."""
    results = []
    for batch in batched(items, CONCURRENT_CALLS, strict=False):
        results += await asyncio.gather(*map(call, batch))
    return results


async def take(
    iterator: Any, count: int | None = None, handle: Callable[[Any], object] = id
) -> list[Any]:
    """Handle and return `count` items of either kind of client's iterator, or all, and close it."""
    is_async = hasattr(iterator, "__anext__")
    items: list[Any] = []
    try:
        while len(items) != count:
            item = await anext(iterator, _END) if is_async else next(iterator, _END)
            if item is _END:
                break
            await resolve(handle(item))
            items.append(item)
    finally:
        await resolve(iterator.aclose() if is_async else iterator.close())
    assert count in (None, len(items)), f"the iterator ended after {len(items)} of {count} items"
    return items
