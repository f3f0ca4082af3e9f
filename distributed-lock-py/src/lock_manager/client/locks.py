"""`Lock`, the asyncio client's counterpart of `asyncio.Lock`."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing
from contextvars import ContextVar
from types import FrameType, TracebackType
from typing import Any, TypeVar, cast

from lock_manager.client.base import SpecSource, require_spec, spec_for_call
from lock_manager.client.callers import Caller, CallStack, calling_frame
from lock_manager.client.cancellation import BlockCanceler
from lock_manager.client.errors import LockError, lease_lost
from lock_manager.client.handles import LockHandle, create_handle
from lock_manager.client.holds import (
    Hold,
    acquire_wait_ms,
    find_reentered,
    find_superseded,
    is_busy,
    require_hold,
    select_block,
    select_hold,
    select_own_hold,
)
from lock_manager.client.session import Claim, Session
from lock_manager.client.specs import LockSpec
from lock_manager.client.statements import PairedExit, Statement, take_statement
from lock_manager.vendor.nodekit.client.arguments import Duration
from lock_manager.vendor.nodekit.client.async_only import AsyncOnly

F = TypeVar("F", bound=Callable[..., Any])

_enclosing_claims: ContextVar[tuple[Claim, ...]] = ContextVar("claims", default=())
"""The claims of the running task and of its parent tasks. Some may have ended."""


class _TaskHold(Hold[Claim, LockHandle]):
    """A hold by a task. If it belongs to a block, the task is canceled when the lock is lost."""

    def __init__(self, claim: Claim, handle: LockHandle, caller: Caller, *, is_block: bool) -> None:
        super().__init__(claim, handle, caller, is_block=is_block)
        self.canceler = BlockCanceler(caller, claim) if is_block else None


class _Release:
    """A release that has started. Awaiting it is optional."""

    def __init__(self, hold: _TaskHold, *, needs_wait: bool) -> None:
        self._hold = hold
        self._needs_wait = needs_wait

    async def wait(self) -> None:
        """Wait for the cluster, unless the lock was lost or an enclosing hold keeps it."""
        if self._needs_wait:
            await self._hold.claim.wait_settled()

    def __await__(self) -> Generator[Any, None, None]:
        yield from self.wait().__await__()
        if self._hold.handle.lost:
            raise lease_lost(self._hold.handle.names)


def _start_release(hold: _TaskHold) -> _Release:
    """End a hold, and release its claim unless an enclosing hold still uses it."""
    claim = hold.claim
    claim.holds.discard(hold)
    release = _Release(hold, needs_wait=not claim.holds and not hold.handle.lost)
    if not claim.holds:
        claim.session.movable_claims.pop(claim, None)
        if claim.lease is not None:
            claim.lease.block_ended = True
        claim.session.end(claim)
    return release


class Lock(AsyncOnly):
    """A distributed lock with the interface of `asyncio.Lock`. `LockClient.lock` creates it.

    Use it in an `async with` statement, as a decorator, or through `acquire` and `release`. It may
    be used repeatedly, and by several tasks.

    `async with` yields a `LockHandle`. If the lock is lost, the block is canceled and raises
    `LeaseLost`. Entering the block raises `LockHeld`, `LockTimeout`, `DeadlockDetected`, `Refused`
    or `Unavailable` if the lock cannot be acquired, and `RuntimeError` if the client is not open.
    """

    def __init__(self, get_session: Callable[[], Session], source: SpecSource) -> None:
        self._get_session = get_session
        self._source = source
        self._holds: list[_TaskHold] = []
        self._call_holds: list[_TaskHold] = []  # The holds of calls to decorated functions.

    @property
    def held(self) -> LockHandle | None:
        """The handle of the current hold, with its fencing token, or None if there is no hold.

        Inside a function that this lock decorates, it is the handle of the current call.
        """
        stack = _stack_of(calling_frame())
        hold = select_own_hold(self._call_holds, stack) or select_hold(self._holds, stack)
        return None if hold is None else hold.handle

    def locked(self) -> bool:
        """Return whether this object holds the lock. `LockClient.holders` queries the cluster."""
        return any(not hold.handle.lost for hold in self._holds)

    async def acquire(
        self,
        blocking: bool = True,
        timeout: Duration | None = None,
    ) -> bool:
        """Acquire the lock, and keep it until `release` is called.

        The task is not canceled if the lock is lost. Use `held.lost` or `held.wait_lost()`.

        Args:
            blocking: If false, do not wait for the lock.
            timeout: How long to wait. The default is the lock's `wait` if that was given, and
                otherwise there is no limit.

        Returns:
            Whether the lock was acquired.

        Raises:
            DeadlockDetected: Waiting would have caused a deadlock.
            Refused: The server rejected the request.
            Unavailable: No node responded within the wait plus the client's `timeout`.
        """
        spec = require_spec(self._source)
        try:
            wait_ms = acquire_wait_ms(spec, blocking, timeout)
            await self._acquire(spec, wait_ms, calling_frame(), is_block=False)
        except LockError as error:
            if is_busy(error):
                return False
            raise
        return True

    def release(self) -> Awaitable[None]:
        """Start releasing the lock.

        Returns:
            An awaitable that finishes when the cluster has released the lock. It raises `LeaseLost`
            if the lock had been lost. The release also completes if the result is not awaited.

        Raises:
            RuntimeError: The lock is not held.
        """
        return self._end(require_hold(self._holds, _stack_of(calling_frame())))[0]

    async def __aenter__(self) -> LockHandle:
        spec = require_spec(self._source)
        hold = await self._acquire(spec, spec.options.wait_ms, calling_frame(), is_block=True)
        return hold.handle

    async def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: Statement | None = None,
    ) -> None:
        hold = select_block(self._holds, _stack_of(calling_frame()), statement)
        release, was_canceled_by_loss = self._end(hold)
        await release.wait()
        # If the body of a loop was canceled, `aclosing` closes the generator in the same task.
        is_closed_by_loop = (
            isinstance(error, GeneratorExit)
            and hold.canceler is not None
            and was_canceled_by_loss
            and hold.canceler.canceled_task is asyncio.current_task()
        )
        is_own_cancellation = was_canceled_by_loss and isinstance(error, asyncio.CancelledError)
        if is_own_cancellation or is_closed_by_loop or (error is None and hold.handle.lost):
            raise lease_lost(hold.handle.names) from None

    __aexit__ = PairedExit(_exit)

    def __call__(self, function: F) -> F:
        """Decorate a coroutine function or an asynchronous generator, so that it holds the lock.

        A generator holds the lock from its first step until it ends or is closed. If the lock is
        lost, its next step raises `LeaseLost`. The function can read `held`.
        """
        if isinstance(function, staticmethod | classmethod):
            return cast("F", type(function)(self(function.__func__)))
        if inspect.isgeneratorfunction(function):
            raise TypeError("use lock_manager.blocking.LockClient to guard a synchronous generator")

        async def guarded(*args: Any, **kwargs: Any) -> Any:
            lock = Lock(self._get_session, spec_for_call(self._source, args, kwargs))
            lock._holds = self._call_holds
            async with lock:
                return await function(*args, **kwargs)

        async def guarded_generator(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
            # `async with` would cancel the consumer while the generator is suspended.
            spec = spec_for_call(self._source, args, kwargs)
            lock = Lock(self._get_session, spec)
            hold = await lock._acquire(
                spec, spec.options.wait_ms, inspect.currentframe(), is_block=False
            )
            self._call_holds.append(hold)
            try:
                async with aclosing(function(*args, **kwargs)) as generator:
                    # While the generator is being canceled, this frame may not be on the stack.
                    if frame := getattr(generator, "ag_frame", None):
                        hold.caller.add_block(frame)
                    # Async generators have no `yield from`, so pass on each value or exception
                    # that the consumer sends.
                    resume = functools.partial(generator.asend, None)
                    while not hold.handle.lost:
                        try:
                            item = await resume()
                        except StopAsyncIteration:
                            break
                        try:
                            sent_value = yield item
                        except Exception as error:  # noqa: BLE001 - thrown into the generator
                            resume = functools.partial(generator.athrow, error)
                        else:
                            resume = functools.partial(generator.asend, sent_value)
            finally:
                self._call_holds.remove(hold)
                await lock._end(hold)[0].wait()
            if hold.handle.lost:
                raise lease_lost(spec.names)

        wrapper = guarded_generator if inspect.isasyncgenfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    def _call_handle(self, frame: FrameType | None) -> LockHandle | None:
        """Return the handle of the decorated call in which `frame` runs, if any."""
        hold = select_own_hold(self._call_holds, _stack_of(frame))
        return None if hold is None else hold.handle

    async def _acquire(
        self, spec: LockSpec, wait_ms: int | None, frame: FrameType | None, *, is_block: bool
    ) -> _TaskHold:
        statement = take_statement(frame) if is_block else None
        session, stack = self._get_session(), _stack_of(frame)
        caller = Caller(stack, is_statement=statement is not None and statement.is_direct)
        enclosing = [claim for claim in _enclosing_claims.get() if claim.holds]
        claims = [each for each in enclosing if each.session is session]
        claims += list(session.movable_claims)
        claim = find_reentered(claims, stack, spec, wait_ms, is_block=is_block)
        superseded = [] if is_block else find_superseded(self._holds, stack, spec)
        del stack, frame  # The frames must not outlive their calls while this one waits.
        if claim is None:
            claim = Claim(session, spec, wait_ms, enclosing, is_block=is_block)
            session.begin(claim)
            _enclosing_claims.set((*enclosing, claim))
        try:
            lease = await claim.granted
        except asyncio.CancelledError:
            if claim.granted.done() and not claim.granted.cancelled():
                claim.granted.exception()  # Mark any exception as retrieved.
            session.end(claim)
            await claim.wait_settled()
            raise
        ttl_ms = claim.spec.options.ttl_ms
        handle = create_handle(spec.names, lease, ttl_ms, claim.lost, claim.settled)
        hold = _TaskHold(claim, handle, caller, is_block=is_block)
        hold.pair_with(statement)
        if caller.can_move:
            session.movable_claims[claim] = None
        claim.holds.add(hold)
        self._holds.append(hold)
        if handle.lost:
            self._end(hold)
            raise lease_lost(spec.names)
        for lost_hold in superseded:
            if lost_hold in self._holds:
                self._end(lost_hold)
        return hold

    def _end(self, hold: _TaskHold) -> tuple[_Release, bool]:
        """Start releasing a hold. Also return whether its loss alone has canceled the task."""
        self._holds.remove(hold)
        was_canceled_by_loss = hold.canceler is not None and hold.canceler.stop()
        return _start_release(hold), was_canceled_by_loss


def _stack_of(frame: FrameType | None) -> CallStack:
    try:
        return CallStack(frame, asyncio.current_task())
    except RuntimeError:  # No event loop is running.
        return CallStack(frame, None)
