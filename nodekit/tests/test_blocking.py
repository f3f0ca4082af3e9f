"""Tests for the blocking client wrappers, including their use with threads and forks."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any, Self

import pytest

from nodekit.client.blocking import (
    Blocking,
    identity,
    run,
    signature_of,
    wrap_context_manager,
    wrap_coroutine,
    wrap_iterator,
)

_around: ContextVar[tuple[str, ...]] = ContextVar("around", default=())


class Lost(Exception):
    """The resource that a block held has been lost."""


class Client:
    """A fake asynchronous client that records its lifecycle in `log`."""

    def __init__(self, name: str, *, port: int = 0) -> None:
        self.name = name
        self.port = port
        self.log: list[str] = []

    async def __aenter__(self) -> Self:
        self.log.append("opened")
        if self.port:
            self.stream = await asyncio.open_connection("127.0.0.1", self.port)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.log.append("closed")

    async def greet(self, whom: str) -> str:
        await asyncio.sleep(0)
        if not whom:
            raise ValueError("whom?")
        return f"{self.name} greets {whom}"

    async def hang_up(self) -> None:
        self.stream[1].close()

    async def count(self, to: int) -> AsyncIterator[int]:
        try:
            for number in range(to):
                yield number
        finally:
            self.log.append("count ended")

    @asynccontextmanager
    async def hold(self, name: str, *, lost: bool = False) -> AsyncIterator[tuple[str, ...]]:
        """Yield the names held by this block and all enclosing blocks."""
        _around.set((*_around.get(), name))
        task = asyncio.current_task()
        assert task is not None
        if lost:
            asyncio.get_running_loop().call_later(0.001, task.cancel)
        try:
            yield _around.get()
        except asyncio.CancelledError:
            raise Lost(name) from None
        except BaseException as e:
            self.log.append(f"{name} left by {type(e).__name__}")
            raise


class BlockingClient(Blocking[Client]):
    @signature_of(Client)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(partial(Client, *arguments, **named))

    greet = wrap_coroutine(Client.greet)
    hang_up = wrap_coroutine(Client.hang_up)
    count = wrap_iterator(Client.count, identity)
    hold = wrap_context_manager(Client.hold, identity)


@pytest.fixture
def client() -> Iterator[BlockingClient]:
    with BlockingClient("it") as client:
        yield client


def test_calls_wait_for_their_result_or_error(client: BlockingClient) -> None:
    assert client.greet("you") == "it greets you"
    with pytest.raises(ValueError, match=r"whom\?"):
        client.greet("")


def test_many_threads_share_one_client(client: BlockingClient) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(client.greet, "abcdefgh")) == {f"it greets {x}" for x in "abcdefgh"}
    assert client.inner().log == ["opened"]


def test_a_closed_client_opens_again_when_it_is_used(client: BlockingClient) -> None:
    first = client.inner()
    client.close()
    assert client.greet("you")
    assert first.log == ["opened", "closed"]
    assert client.inner() is not first


def test_a_shared_client_is_closed_by_the_last_block_that_ends() -> None:
    with BlockingClient("shared") as shared:
        first = shared.inner()
        with shared:
            assert shared.inner() is first
        assert first.log == ["opened"]
    assert first.log == ["opened", "closed"]


def test_an_iterator_that_is_left_ends_its_source(client: BlockingClient) -> None:
    numbers = client.count(10)
    assert [next(numbers), next(numbers)] == [0, 1]
    numbers.close()
    assert client.inner().log[-1] == "count ended"
    assert list(client.count(3)) == [0, 1, 2]


def test_blocks_within_blocks_know_of_each_other(client: BlockingClient) -> None:
    with client.hold("a") as outer, client.hold("b") as inner:
        assert (outer, inner) == (("a",), ("a", "b"))


def test_the_error_of_a_block_reaches_its_manager_and_goes_on(client: BlockingClient) -> None:
    for error in (KeyError, KeyboardInterrupt, StopIteration):
        with pytest.raises(error), client.hold("a"):
            raise error
    assert client.inner().log[1:] == [
        "a left by KeyError",
        "a left by KeyboardInterrupt",
        "a left by StopIteration",
    ]


def test_a_block_that_is_cancelled_says_why_at_its_end(client: BlockingClient) -> None:
    ran = []

    def work() -> None:
        with client.hold("a", lost=True):
            run(asyncio.sleep(0.01))
            ran.append("to its end")

    with pytest.raises(Lost):
        work()
    assert ran


def test_its_own_loop_cannot_wait_for_itself(client: BlockingClient) -> None:
    async def inside() -> str:
        return client.greet("me")

    with pytest.raises(RuntimeError, match="own event loop"):
        run(inside())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_a_forked_process_opens_anew_and_lets_its_parents_connections_go() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = BlockingClient("it", port=server.getsockname()[1])
        client.greet("you")
        parents = server.accept()[0]
        read, write = os.pipe()
        told, tell = os.pipe()
        pid = os.fork()
        if not pid:
            try:
                os.write(write, client.greet("me").encode())
                os.read(told, 1)  # Stay alive until the parent has checked its connection.
            finally:
                os._exit(0)
        try:
            assert os.read(read, 100) == b"it greets me"
            childs = server.accept()[0]
            client.hang_up()
            parents.settimeout(10)
            assert parents.recv(1) == b""  # EOF, although the child is still running.
        finally:
            os.write(tell, b".")
            os.waitpid(pid, 0)
        for each in (parents, childs):
            each.close()
        client.close()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_a_process_that_is_forked_inside_a_block_leaves_it_to_its_parent(
    client: BlockingClient,
) -> None:
    pid, code = -1, 1
    try:
        with client.hold("a"):
            for _ in client.count(2):
                pid = os.fork()
                break
        code = 7
    finally:
        if not pid:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


def test_the_loop_runs_in_a_thread_that_keeps_no_process_alive(client: BlockingClient) -> None:
    names = {thread.name: thread.daemon for thread in threading.enumerate()}
    assert names["blocking clients"]


def test_a_process_that_leaves_a_client_open_ends_without_a_word() -> None:
    program = """
import asyncio, contextlib
from nodekit.client.blocking import Blocking

@contextlib.asynccontextmanager
async def serving():
    task = asyncio.create_task(asyncio.sleep(1000))
    yield

client = Blocking(serving)
client.closes_at_exit = False
client.inner()
"""
    top = Path(__file__).parents[2]
    ended = subprocess.run([sys.executable, "-c", program], cwd=top, capture_output=True)
    assert (ended.returncode, ended.stderr) == (0, b"")
