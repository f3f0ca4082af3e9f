"""Tests for the blocking client wrappers, including their use with threads and forks."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Self

import pytest

from nodekit.client.runtime.blocking import (
    Blocking,
    run,
    signature_of,
    submit,
    wrap_coroutine,
    wrap_iterator,
)


class Client:
    """A fake asynchronous client that records its lifecycle in `log`.

    If `port` is not 0, the client also opens a TCP connection to that port.
    """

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

    async def greet(self, recipient: str) -> str:
        await asyncio.sleep(0)
        if not recipient:
            raise ValueError("the recipient is empty")
        return f"{self.name} greets {recipient}"

    async def disconnect(self) -> None:
        self.stream[1].close()

    async def count(self, stop: int) -> AsyncIterator[int]:
        try:
            for number in range(stop):
                yield number
        finally:
            self.log.append("count ended")


class BlockingClient(Blocking[Client]):
    @signature_of(Client)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(Client, *args, **kwargs))

    greet = wrap_coroutine(Client.greet)
    disconnect = wrap_coroutine(Client.disconnect)
    count = wrap_iterator(Client.count, lambda number: number)


@pytest.fixture
def client() -> Iterator[BlockingClient]:
    with BlockingClient("Ann") as client:
        yield client


def test_method_returns_result_or_raises(client: BlockingClient) -> None:
    assert client.greet("you") == "Ann greets you"
    with pytest.raises(ValueError, match="the recipient is empty"):
        client.greet("")


def test_finished_task_is_freed_on_the_background_thread() -> None:
    """In the caller's thread, the task's weak reference callbacks could swallow a Ctrl-C."""
    freed_on: list[int] = []

    async def watch_own_task() -> int:
        weakref.finalize(asyncio.current_task(), lambda: freed_on.append(threading.get_ident()))
        return threading.get_ident()

    pending = submit(watch_own_task())
    background_thread = pending.result()
    run(asyncio.sleep(0))  # The loop has now left the callback that reported the result.
    assert freed_on == [background_thread]


def test_threads_share_one_client(client: BlockingClient) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(client.greet, "abcdefgh")) == {
            f"Ann greets {recipient}" for recipient in "abcdefgh"
        }
    assert client.inner().log == ["opened"]


def test_closed_client_reopens_on_use(client: BlockingClient) -> None:
    original_client = client.inner()
    client.close()
    assert client.greet("you")
    assert original_client.log == ["opened", "closed"]
    assert client.inner() is not original_client


def test_last_with_block_closes_client() -> None:
    with BlockingClient("shared") as shared:
        inner_client = shared.inner()
        with shared:
            assert shared.inner() is inner_client
        assert inner_client.log == ["opened"]
    assert inner_client.log == ["opened", "closed"]


def test_closing_waits_for_a_job_that_uses_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    shared, greetings = BlockingClient("Ann"), []

    def job() -> None:
        with shared:
            greetings.append(shared.greet("you"))

    async def wait_for_job(*_: object) -> None:
        monkeypatch.undo()
        await asyncio.wait_for(asyncio.to_thread(job), 30)

    with shared:
        monkeypatch.setattr(Client, "__aexit__", wait_for_job)
    assert greetings == ["Ann greets you"]


def test_block_that_begins_while_another_ends_keeps_the_client_open() -> None:
    class Interleaved(BlockingClient):
        def close(self, within_s: float | None = None) -> None:
            with ThreadPoolExecutor() as pool:
                pool.submit(self.__enter__).result(30)
            super().close(within_s)

    with Interleaved("Ann") as shared:
        inner_client = shared.inner()
    assert inner_client.log == ["opened"]
    BlockingClient.close(shared)
    assert inner_client.log == ["opened", "closed"]


def test_closing_iterator_closes_async_generator(client: BlockingClient) -> None:
    numbers = client.count(10)
    assert [next(numbers), next(numbers)] == [0, 1]
    numbers.close()
    assert client.inner().log[-1] == "count ended"
    assert list(client.count(3)) == [0, 1, 2]


def test_call_from_background_loop_is_rejected(client: BlockingClient) -> None:
    async def call_on_loop() -> str:
        return client.greet("me")

    with pytest.raises(RuntimeError, match="own event loop"):
        run(call_on_loop())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_reconnects_and_closes_inherited_sockets() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = BlockingClient("Ann", port=server.getsockname()[1])
        client.greet("you")
        parent_socket = server.accept()[0]
        result_read, result_write = os.pipe()
        exit_read, exit_write = os.pipe()
        pid = os.fork()
        if not pid:
            try:
                os.write(result_write, client.greet("me").encode())
                os.read(exit_read, 1)  # Stay alive until the parent has checked its connection.
            finally:
                os._exit(0)
        try:
            assert os.read(result_read, 100) == b"Ann greets me"
            child_socket = server.accept()[0]
            client.disconnect()
            parent_socket.settimeout(10)
            assert parent_socket.recv(1) == b""  # EOF, although the child is still running.
        finally:
            os.write(exit_write, b".")
            os.waitpid(pid, 0)
        for sock in (parent_socket, child_socket):
            sock.close()
        client.close()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_forked_inside_block_and_loop_leaves_both_without_error(
    client: BlockingClient,
) -> None:
    pid, code = -1, 1
    try:
        with client:
            for _ in client.count(2):
                pid = os.fork()
                break
        code = 7  # An arbitrary exit code, which shows that the blocks raised no error.
    finally:
        if not pid:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7


def test_background_thread_is_daemon(client: BlockingClient) -> None:
    is_daemon_by_name = {thread.name: thread.daemon for thread in threading.enumerate()}
    assert is_daemon_by_name["blocking clients"]


def test_exit_with_open_client_prints_nothing() -> None:
    program = """
import asyncio, contextlib
from nodekit.client.runtime.blocking import Blocking

@contextlib.asynccontextmanager
async def serving():
    task = asyncio.create_task(asyncio.sleep(1000))
    yield

client = Blocking(serving)
client.closes_at_exit = False
client.inner()
"""
    root = Path(__file__).parents[2]
    result = subprocess.run([sys.executable, "-c", program], cwd=root, capture_output=True)
    assert (result.returncode, result.stderr) == (0, b"")
