"""Blocking wrappers around asyncio clients, for Django, Celery and plain scripts.

All blocking clients in a process share one event loop, which runs in a background thread. Any
number of threads may use a client concurrently. A client connects on first use.

A forked child inherits the clients but not the background thread. The child therefore closes its
copies of the parent's connections and reconnects on first use. The parent is unaffected.

A wrapper is declared like this, and keeps the arguments, results and errors of each method:

    class QueueClient(Blocking[client.QueueClient]):
        @signature_of(client.QueueClient)
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(partial(client.QueueClient, *args, **kwargs))

        produce = wrap_coroutine(client.QueueClient.produce)
        consume = wrap_iterator(client.QueueClient.consume, Message)
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import logging
import os
import selectors
import threading
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
)
from contextvars import Context, copy_context
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

log = logging.getLogger(__name__)

EXIT_TIMEOUT_S = 10.0  # Time allowed for each cleanup step at interpreter exit.

P = ParamSpec("P")
T = TypeVar("T")
S = TypeVar("S")
C = TypeVar("C")
M = TypeVar("M", bound=AbstractAsyncContextManager[Any])


# --- The background event loop ---


class _BackgroundLoop:
    """An event loop that runs in a daemon thread until `stop` is called."""

    def __init__(self) -> None:
        self._selector = selectors.PollSelector() if hasattr(os, "fork") else None
        # Use poll, not epoll. A forked child would share the epoll instance and could unregister
        # the parent's connections.
        self.loop: asyncio.AbstractEventLoop = (
            asyncio.SelectorEventLoop(self._selector)
            if self._selector
            else asyncio.new_event_loop()
        )
        self.thread = threading.Thread(target=self._run, name="blocking clients", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            self.loop.close()

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(EXIT_TIMEOUT_S)

    def freeze(self) -> None:
        """Block the loop forever. This is used when the process exits while a client is still open.

        Stopping the loop would destroy its pending tasks and print a traceback for each. Blocking
        it keeps the tasks alive, as if the process had been killed.
        """
        frozen = threading.Event()

        # The unused argument holds references to the tasks, so they are not garbage collected.
        def block_forever(tasks: object) -> None:
            frozen.set()
            threading.Event().wait()

        self.loop.call_soon_threadsafe(lambda: block_forever(asyncio.all_tasks()))
        frozen.wait(EXIT_TIMEOUT_S)

    def close_inherited_sockets(self) -> None:
        """Close a forked child's copies of the parent's connections.

        Otherwise the server could not detect the parent's death. Each descriptor is redirected to
        the null device, which keeps its number reserved. A later `close()` then cannot close an
        unrelated file.
        """
        if self._selector is not None:
            null_fd = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
            inherited_fds = {key.fd for key in self._selector.get_map().values()}
            for fd in inherited_fds - {null_fd}:
                os.dup2(null_fd, fd, inheritable=False)
            # Keep null_fd open if it has the number of an inherited descriptor. That happens if
            # another fork hook has already closed the descriptor.
            if null_fd not in inherited_fds:
                os.close(null_fd)


_startup_lock = threading.Lock()
_background: _BackgroundLoop | None = None
_is_exiting = False
_clients: weakref.WeakSet[Blocking[Any]] = weakref.WeakSet()
_inherited: list[object] = []
"""Objects that a forked child inherited.

They stay referenced so that their finalizers never run.
"""


def _get_background_loop() -> _BackgroundLoop:
    global _background
    with _startup_lock:
        if _is_exiting:
            raise RuntimeError("cannot use a blocking client while the interpreter is exiting")
        if _background is None:
            _background = _BackgroundLoop()
        return _background


def submit(coroutine: Coroutine[Any, Any, T]) -> Future[T]:
    """Schedule a coroutine on the background loop, in a copy of the caller's context."""
    try:
        background = _get_background_loop()
        if threading.current_thread() is background.thread:
            raise RuntimeError("a blocking client cannot be called from its own event loop")
    except RuntimeError:
        coroutine.close()
        raise
    return asyncio.run_coroutine_threadsafe(coroutine, background.loop)


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the background loop and return its result. Ctrl-C cancels it."""
    future = submit(coroutine)
    try:
        return future.result()
    finally:
        future.cancel()  # This has no effect if the future is done.


def _after_fork_in_child() -> None:
    global _background, _startup_lock
    _startup_lock = threading.Lock()
    if _background is not None:
        _background.close_inherited_sockets()
        _inherited.append(_background)
        _background = None
    for client in list(_clients):
        client.reset_state()


def _at_exit() -> None:
    global _is_exiting
    for client in filter(lambda client: client.closes_at_exit, list(_clients)):
        try:
            client.close(within_s=EXIT_TIMEOUT_S)
        except Exception as exc:  # noqa: BLE001 - the remaining clients must still be closed
            log.warning("could not close %r cleanly: %s", client, str(exc) or type(exc).__name__)
    with _startup_lock:
        _is_exiting = True
        if _background is None:
            return
        if all(client.closes_at_exit for client in _clients):
            _background.stop()
        else:
            _background.freeze()


atexit.register(_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


def set_result_if_pending(future: asyncio.Future[T], result: T) -> None:
    """Set the result of a future on the background loop, unless it is already done."""
    if not future.done():
        future.set_result(result)


# --- Base classes ---


class Wrapped(Generic[C]):
    """Base class for blocking wrappers around an asynchronous object."""

    def inner(self) -> C:
        """Return the wrapped asynchronous object."""
        raise NotImplementedError


class Blocking(Wrapped[M]):
    """Base class for blocking clients.

    `factory` creates the asynchronous client, which must be an asynchronous context manager. Close
    the wrapper with `close` or a `with` block. Otherwise it is closed at interpreter exit.
    """

    closes_at_exit = True
    """Whether to close the client automatically at interpreter exit.

    Set this to False if closing needs a thread pool, because Python shuts those down first.
    """

    def __init__(self, factory: Callable[[], M]) -> None:
        self._factory = factory
        self.reset_state()
        _clients.add(self)

    def reset_state(self) -> None:
        """Reset to the unopened state without closing the asynchronous client.

        This is used after a fork.
        """
        if getattr(self, "_client", None) is not None:
            _inherited.append(self._client)
        self._open_lock = threading.RLock()
        self._client: M | None = None
        # The number of active `with` blocks in all threads. The last to exit closes the client.
        self._with_depth = 0

    be_closed = reset_state  # The name in earlier releases.

    def inner(self) -> M:
        """Return the asynchronous client, and open it first if necessary."""
        with self._open_lock:
            if self._client is None:
                client = self._factory()
                run(_enter(client))
                self._client = client
            return self._client

    def close(self, within_s: float | None = None) -> None:
        """Release the client's resources and disconnect. The client reconnects if it is used again.

        Args:
            within_s: Maximum time to wait, in seconds. None waits indefinitely.

        Raises:
            TimeoutError: The client did not close in time.
        """
        with self._open_lock:
            client, self._client = self._client, None
        if client is not None:
            submit(_exit(client, None)).result(within_s)

    def __enter__(self) -> Self:
        with self._open_lock:
            self.inner()
            self._with_depth += 1
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._open_lock:
            # The depth can already be 0 in a forked child, which exits the blocks that its parent
            # entered.
            self._with_depth = max(0, self._with_depth - 1)
            if not self._with_depth:
                self.close()


async def _enter(manager: AbstractAsyncContextManager[T]) -> T:
    return await manager.__aenter__()


async def _exit(
    manager: AbstractAsyncContextManager[Any], error: BaseException | None
) -> bool | None:
    traceback = error.__traceback__ if error is not None else None
    return await manager.__aexit__(type(error) if error is not None else None, error, traceback)


# --- Method wrappers ---


def signature_of(
    cls: Callable[P, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Return a decorator that gives an `__init__` method the signature and docstring of `cls`."""

    def decorate(function: Callable[..., None]) -> Callable[Concatenate[Any, P], None]:
        return functools.wraps(cls.__init__)(function)

    return decorate


def wrap_coroutine(
    function: Callable[Concatenate[C, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Wrapped[C], P], T]:
    """Wrap a coroutine method as a blocking method."""

    @functools.wraps(function)
    def call(self: Wrapped[C], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(function(self.inner(), *args, **kwargs))

    return call


def wrap_method(
    function: Callable[Concatenate[C, P], T],
) -> Callable[Concatenate[Wrapped[C], P], T]:
    """Wrap a synchronous method that is not thread-safe, so that it runs on the background loop."""

    async def call_on_loop(inner: C, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return function(inner, *args, **kwargs)

    return functools.wraps(function)(wrap_coroutine(call_on_loop))


def identity(value: T) -> T:
    """Return the value unchanged. Pass this as `wrap` if results need no wrapper."""
    return value


def wrap_iterator(
    function: Callable[Concatenate[C, P], AsyncIterator[T]], wrap: Callable[[T], S]
) -> Callable[Concatenate[Wrapped[C], P], Generator[S, None, None]]:
    """Wrap an asynchronous generator method as a generator that yields `wrap(item)`."""

    @functools.wraps(function)
    def call(self: Wrapped[C], /, *args: P.args, **kwargs: P.kwargs) -> Generator[S, None, None]:
        source = function(self.inner(), *args, **kwargs)
        pid = os.getpid()
        try:
            while (item := run(_next(source))) is not None:
                yield wrap(item[0])
        finally:
            # A forked child must not close its parent's generator.
            if isinstance(source, AsyncGenerator) and not _is_exiting and os.getpid() == pid:
                run(source.aclose())

    return call


async def _next(source: AsyncIterator[T]) -> tuple[T] | None:
    """Return the next item in a tuple, or None at the end. The tuple allows None as an item."""
    try:
        return (await anext(source),)
    except StopAsyncIteration:
        return None


def wrap_context_manager(
    function: Callable[Concatenate[C, P], AbstractAsyncContextManager[T]], wrap: Callable[[T], S]
) -> Callable[Concatenate[Wrapped[C], P], AbstractContextManager[S]]:
    """Wrap a method that returns an asynchronous context manager, for use in a `with` statement.

    Blocking code cannot be canceled. If the manager tries to cancel its block, the resulting error
    is raised when the block ends.
    """

    @functools.wraps(function)
    @contextmanager
    def call(self: Wrapped[C], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[S]:
        with enter_blocking(function(self.inner(), *args, **kwargs)) as value:
            yield wrap(value)

    return call


@contextmanager
def enter_blocking(manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """Enter an asynchronous context manager for the duration of a `with` block.

    A child that is forked inside the block does not exit the manager, which belongs to the parent.
    """
    pid = os.getpid()
    entered: Future[tuple[T, Callable[[BaseException | None], None], Context]] = Future()
    task_future = submit(_run_context_manager(manager, entered))
    try:
        value, leave, context = entered.result()
    except BaseException:
        task_future.cancel()
        raise
    # As with `async with`, the block sees context variables that the manager set.
    for variable, manager_value in context.items():
        if variable.get(None) is not manager_value:
            variable.set(manager_value)
    try:
        yield value
    except BaseException as error:
        if os.getpid() != pid:
            raise
        leave(error)
        if not task_future.result():  # The manager did not suppress the exception.
            raise
    else:
        if os.getpid() == pid:
            leave(None)
            task_future.result()


async def _run_context_manager(
    manager: AbstractAsyncContextManager[T],
    entered: Future[tuple[T, Callable[[BaseException | None], None], Context]],
) -> bool | None:
    """Enter and exit the manager in one task, because the manager may store or cancel that task.

    Args:
        manager: The asynchronous context manager.
        entered: Receives the result of `__aenter__`, a thread-safe function that starts the exit,
            and a copy of the task's context variables.

    Returns:
        A true value if the manager suppressed an exception.
    """
    loop = asyncio.get_running_loop()
    exit_request: asyncio.Future[BaseException | None] = loop.create_future()

    def leave(error: BaseException | None) -> None:
        loop.call_soon_threadsafe(set_result_if_pending, exit_request, error)

    try:
        value = await manager.__aenter__()
    except BaseException as exc:
        entered.set_exception(exc)
        raise
    entered.set_result((value, leave, copy_context()))
    try:
        error = await exit_request
    except asyncio.CancelledError as cancelled:
        if not await _exit(manager, cancelled):
            raise
        return True
    return await _exit(manager, error)
