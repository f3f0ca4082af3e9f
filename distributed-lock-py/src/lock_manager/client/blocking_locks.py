"""`Lock` and `LockHandle` of the blocking client."""

from __future__ import annotations

import functools
import inspect
import math
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import FrameType, TracebackType
from typing import Any, TypeVar, cast

from lock_manager.client import handles, locks
from lock_manager.client.base import SpecSource, require_spec, spec_for_call
from lock_manager.client.blocking_session import BlockingSession, ThreadClaim
from lock_manager.client.callers import Caller, CallStack, calling_frame
from lock_manager.client.errors import LockError, lease_lost
from lock_manager.client.holds import (
    Hold,
    acquire_wait_ms,
    find_reentered,
    find_superseded,
    is_busy,
    is_held_by,
    require_hold,
    select_block,
    select_hold,
    select_own_hold,
)
from lock_manager.client.leases import lease_time
from lock_manager.client.specs import LockSpec
from lock_manager.client.statements import PairedExit, Statement, take_statement
from lock_manager.vendor.nodekit.client.arguments import Duration, to_seconds
from lock_manager.vendor.nodekit.client.background import Waiter
from lock_manager.vendor.nodekit.client.blocking import Wrapped
from lock_manager.vendor.nodekit.client.socket_transport import run_inline

F = TypeVar("F", bound=Callable[..., Any])
# The objects through which a generator's body runs after the call has returned.
_LAZY_RESULTS = (Generator, AsyncGenerator, AbstractContextManager, AbstractAsyncContextManager)


class LockHandle(Wrapped[handles.LockHandle]):
    """A handle to one or more locks that the client holds.

    Attributes:
        names: The names of the locks, in sorted order.
        fencing_token: The token to pass to the protected resource. Later grants have higher tokens.
        ttl_ms: The duration of the lease, or `None` if the locks do not expire.
    """

    def __init__(self, inner: handles.LockHandle) -> None:
        self._inner = inner
        self.names = inner.names
        self.fencing_token = inner.fencing_token
        self.ttl_ms = inner.ttl_ms
        self._claim: ThreadClaim | None = None  # `Lock` sets this.

    def inner(self) -> handles.LockHandle:
        """Return the underlying asynchronous handle."""
        return self._inner

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now."""
        return self._inner.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to last without another renewal."""
        return self._inner.remaining

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until the lock is lost or released.

        Args:
            timeout: How long to wait. By default there is no limit.

        Returns:
            Whether the lock is lost.
        """
        deadline_s = lease_time() + (
            math.inf if timeout is None else to_seconds(timeout, "timeout")
        )
        waiter, claim = Waiter(), self._claim
        waiters = [] if claim is None else claim.end_waiters
        try:
            waiters.append(waiter)
            while not self.lost and (left_s := deadline_s - lease_time()) > 0:
                if claim is not None and claim.is_released:
                    break
                if waiter.wait(min(left_s, self.remaining or math.inf)):
                    break
        finally:
            if waiter in waiters:
                waiters.remove(waiter)
        return self.lost


class _ThreadHold(Hold[ThreadClaim, LockHandle]):
    """A hold of the blocking client. `handle` is set once the lock is granted.

    Attributes:
        guard: For a `with` block, a weak reference whose callback abandons the hold.
    """

    guard: object = None


class Lock:
    """A distributed lock with the interface of `threading.Lock`. `LockClient.lock` creates it.

    Use it in a `with` statement, as a decorator, or through `acquire` and `release`. It may be used
    repeatedly, and by several threads.

    `with` yields a `LockHandle`. If the lock was lost, the block raises `LeaseLost` when it ends,
    unless it is raising another exception. Entering the block raises `LockHeld`, `LockTimeout`,
    `DeadlockDetected`, `Refused` or `Unavailable` if the lock cannot be acquired.
    """

    def __init__(
        self,
        get_session: Callable[[], BlockingSession],
        create_async_lock: Callable[[SpecSource], locks.Lock],
        source: SpecSource,
    ) -> None:
        self._get_session = get_session
        self._create_async_lock = create_async_lock
        self._source = source
        self._holds: list[_ThreadHold] = []
        # The holds of calls to decorated functions, and of calls to decorated coroutine functions.
        self._call_holds: list[_ThreadHold] = []
        self._async_lock: locks.Lock | None = None

    @property
    def held(self) -> LockHandle | None:
        """The handle of the current hold, with its fencing token, or None if there is no hold.

        Inside a function that this lock decorates, it is the handle of the current call.
        """
        frame = calling_frame()
        stack = _stack_of(frame)
        hold = select_own_hold(self._call_holds, stack)
        if hold is None and self._async_lock and (handle := self._async_lock._call_handle(frame)):
            return LockHandle(handle)
        hold = hold or select_hold(self._holds, stack)
        return None if hold is None else hold.handle

    def locked(self) -> bool:
        """Return whether any client holds the lock, or one of the locks.

        A lock that was released early counts as held until its minimum hold time ends.

        Raises:
            Unavailable: No node responded in time.
        """
        if any(not hold.handle.lost for hold in list(self._holds)):
            return True
        protocol = self._get_session().protocol
        return any(
            run_inline(protocol.is_locked(name)) for name in require_spec(self._source).names
        )

    def acquire(self, blocking: bool = True, timeout: Duration | None = -1) -> bool:
        """Acquire the lock, and keep it until `release` is called.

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
            self._acquire(spec, wait_ms, calling_frame(), is_block=False)
        except LockError as error:
            if is_busy(error):
                return False
            raise
        return True

    def release(self) -> None:
        """Release the lock.

        Raises:
            LeaseLost: The lock had been lost, so another client may have held it in the meantime.
            RuntimeError: The lock is not held.
        """
        self._release(require_hold(self._holds, _stack_of(calling_frame())), report_loss=True)

    def __enter__(self) -> LockHandle:
        spec = require_spec(self._source)
        return self._acquire(spec, spec.options.wait_ms, calling_frame(), is_block=True).handle

    def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: Statement | None = None,
    ) -> None:
        if statement is not None and statement.was_dropped:
            return  # The garbage collector has abandoned the hold, and now closes its generator.
        hold = select_block(self._holds, _stack_of(calling_frame()), statement)
        self._release(hold, report_loss=exc_type is None)

    __exit__ = PairedExit(_exit)

    # `threading.Condition` uses the next three methods. Its defaults assume a lock without reentry.

    def _is_owned(self) -> bool:
        return bool(self._holds_for_condition(calling_frame()))

    def _release_save(self) -> list[_ThreadHold]:
        holds = self._holds_for_condition(calling_frame())
        for hold in reversed(holds):
            self._release(hold, report_loss=hold is holds[0])
        return holds

    def _acquire_restore(self, holds: list[_ThreadHold]) -> None:
        spec, frame = require_spec(self._source), calling_frame()
        for hold in holds:
            self._acquire(spec, None, frame, is_block=hold.is_block, caller=hold.caller)

    def _holds_for_condition(self, frame: FrameType | None) -> list[_ThreadHold]:
        stack, holds = _stack_of(frame), list(self._holds)
        own_holds = [hold for hold in holds if hold.caller.encloses(stack)]
        if own_holds or require_spec(self._source).options.reentrant:
            return own_holds
        return holds[-1:]  # Like a `threading.Lock`, a lock without reentry has no owner.

    def __call__(self, function: F) -> F:
        """Decorate a function, a generator or a coroutine function, so that it holds the lock.

        A generator holds the lock from its first step until it ends or is closed. A coroutine
        waits for the lock without blocking its event loop. The function can read `held`.
        """
        if isinstance(function, staticmethod | classmethod):
            return cast("F", type(function)(self(function.__func__)))
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            self._async_lock = self._async_lock or self._create_async_lock(self._source)
            return self._async_lock(function)

        def new_lock(*args: Any, **kwargs: Any) -> Lock:
            spec = spec_for_call(self._source, args, kwargs)
            lock = Lock(self._get_session, self._create_async_lock, spec)
            lock._holds = self._call_holds
            return lock

        original = inspect.unwrap(function)
        wraps_generator = inspect.isgeneratorfunction(original) or inspect.isasyncgenfunction(
            original
        )

        def guarded(*args: Any, **kwargs: Any) -> Any:
            with new_lock(*args, **kwargs):
                result = function(*args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(
                    f"{function!r} returned a coroutine, which would run without the lock. "
                    "Decorate the `async def` function itself"
                )
            if wraps_generator and isinstance(result, _LAZY_RESULTS):
                raise TypeError(
                    f"{function!r} wraps a generator, which would run without the lock. Put the "
                    "lock below the other decorators, such as `contextmanager`"
                )
            return result

        def guarded_generator(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
            with new_lock(*args, **kwargs) as handle:
                generator = function(*args, **kwargs)
                # While `close` runs the generator's cleanup, this frame is not on the stack.
                hold = next(each for each in list(self._call_holds) if each.handle is handle)
                if frame := getattr(generator, "gi_frame", None):
                    hold.caller.add_block(frame)
                return (yield from generator)

        wrapper = guarded_generator if inspect.isgeneratorfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    def _acquire(
        self,
        spec: LockSpec,
        wait_ms: int | None,
        frame: FrameType | None,
        *,
        is_block: bool,
        caller: Caller | None = None,
    ) -> _ThreadHold:
        statement = take_statement(frame) if is_block else None
        session, stack = self._get_session(), _stack_of(frame)
        caller = caller or Caller(stack, is_statement=statement is not None and statement.is_direct)
        claims = session.granted_claims()
        reentered = find_reentered(claims, stack, spec, wait_ms, is_block=is_block)
        claim = reentered or ThreadClaim(session, spec, caller, is_block=is_block)
        hold = _ThreadHold(claim, cast("LockHandle", None), caller, is_block=is_block)
        hold.pair_with(statement)
        if statement is not None and statement.is_direct:
            hold.guard = statement.call_when_dropped(functools.partial(self._abandon, hold))
        try:
            claim.holds.add(hold)
            superseded = [] if is_block else find_superseded(self._holds, stack, spec)
            outer = next((each for each in claims if is_held_by(each, stack)), None)
            lease = claim.lease or session.acquire(claim, wait_ms, outer)
            if lease.lost:
                raise lease_lost(spec.names)
            hold.handle = LockHandle(
                handles.create_handle(spec.names, lease, claim.spec.options.ttl_ms)
            )
            hold.handle._claim = claim
            self._holds.append(hold)
            for lost_hold in superseded:
                self._abandon(lost_hold)
        except BaseException:
            self._abandon(hold)
            raise
        return hold

    def _release(self, hold: _ThreadHold, *, report_loss: bool) -> None:
        claim = hold.claim
        try:
            self._forget(hold)
            if not claim.holds:
                claim.session.release(claim)
        except BaseException:
            self._abandon(hold)
            raise
        hold.guard = None
        if report_loss and hold.handle.lost and claim.session.is_in_own_process:
            raise lease_lost(hold.handle.names)

    def _abandon(self, hold: _ThreadHold) -> None:
        """End a hold in any state. Its locks are released in the background."""
        self._forget(hold)
        if not hold.claim.holds:
            hold.claim.session.abandon(hold.claim)
        hold.guard = None

    def _forget(self, hold: _ThreadHold) -> None:
        if hold in self._holds:
            self._holds.remove(hold)
        hold.claim.holds.discard(hold)


def _stack_of(frame: FrameType | None) -> CallStack:
    return CallStack(frame, threading.get_ident())
