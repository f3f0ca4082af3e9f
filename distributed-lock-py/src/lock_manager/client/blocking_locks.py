"""`Lock` and `LockHandle` of the blocking client."""

from __future__ import annotations

import functools
import inspect
import math
import threading
import weakref
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, TypeVar, cast

from lock_manager.client import handles, locks
from lock_manager.client.base import SpecSource, require_spec, spec_for_call
from lock_manager.client.blocking_session import BlockingSession, ThreadClaim
from lock_manager.client.errors import LockError, lease_lost
from lock_manager.client.holds import (
    Hold,
    acquire_wait_ms,
    find_reentered,
    is_busy,
    require_hold,
    select_block,
    select_hold,
)
from lock_manager.client.leases import lease_time
from lock_manager.client.specs import LockSpec
from lock_manager.vendor.nodekit.client.arguments import Duration, to_seconds
from lock_manager.vendor.nodekit.client.background import Waiter
from lock_manager.vendor.nodekit.client.blocking import Wrapped
from lock_manager.vendor.nodekit.client.socket_transport import run_inline

F = TypeVar("F", bound=Callable[..., Any])
_ExitMethod = Callable[
    [type[BaseException] | None, BaseException | None, TracebackType | None], None
]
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
        self._loss_waiters: list[Waiter] = []  # `Lock` replaces this with the claim's list.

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
        """Wait until the lock is lost.

        Args:
            timeout: How long to wait. By default there is no limit.

        Returns:
            Whether the lock is lost.
        """
        deadline_s = lease_time() + (
            math.inf if timeout is None else to_seconds(timeout, "timeout")
        )
        waiter = Waiter()
        try:
            self._loss_waiters.append(waiter)
            while not self.lost and (left_s := deadline_s - lease_time()) > 0:
                if waiter.wait(min(left_s, self.remaining or math.inf)):
                    break
        finally:
            if waiter in self._loss_waiters:
                self._loss_waiters.remove(waiter)
        return self.lost


class _ThreadHold(Hold[ThreadClaim, LockHandle]):
    """A hold by a thread. `handle` is set once the lock is granted.

    Attributes:
        guard: For a `with` block, a weak reference whose callback abandons the hold.
    """

    guard: weakref.ref[_ExitMethod] | None = None


class _Statement:
    """One execution of a `with` statement.

    Attributes:
        exit_method: The statement's own `__exit__` method.
        hold: What the statement has acquired. Generators can interleave their blocks in one thread,
            so the latest hold of the thread may belong to another statement.
    """

    exit_method: weakref.ref[_ExitMethod]
    hold: _ThreadHold | None = None


class _GuardedExit:
    """A descriptor for `Lock.__exit__` that releases the lock even if the method never runs.

    An exception from a signal handler can arrive after `__enter__` has acquired the lock but before
    the block starts, or on the first instruction of `__exit__`. No `try` statement covers those
    places. However, the `with` statement looks up `__exit__` before it calls `__enter__`, and drops
    the result however it ends. This descriptor returns a new object for each lookup, so that
    `__enter__` can attach a finalizer to it.
    """

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, lock: Lock | None, owner: type | None = None) -> _ExitMethod:
        if lock is None:
            return self._method  # `contextlib.ExitStack` looks the method up on the class.
        statement = _Statement()
        bound_method = functools.partial(self._method, lock, statement=statement)
        statement.exit_method = weakref.ref(bound_method)
        lock._entering[threading.get_ident()] = statement
        return bound_method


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
        self._entering: dict[int, _Statement] = {}  # Each thread's statement that enters next.

    @property
    def held(self) -> LockHandle | None:
        """The handle of the current hold, with its fencing token, or None if there is no hold."""
        hold = select_hold(self._holds, threading.get_ident())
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
            self._acquire(spec, acquire_wait_ms(spec, blocking, timeout), is_block=False)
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
        self._release(require_hold(self._holds, threading.get_ident()), report_loss=True)

    def __enter__(self) -> LockHandle:
        spec = require_spec(self._source)
        return self._acquire(spec, spec.options.wait_ms, is_block=True).handle

    def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: _Statement | None = None,
    ) -> None:
        hold = None if statement is None else statement.hold
        if hold is None or hold not in self._holds:
            # The caller is an exit stack or a wrapper, or the block has called `release`.
            caller = threading.get_ident()
            unguarded = [each for each in list(self._holds) if each.guard is None]
            hold = select_block(unguarded, caller) or require_hold(self._holds, caller)
        self._release(hold, report_loss=exc_type is None)

    __exit__ = _GuardedExit(_exit)

    def __call__(self, function: F) -> F:
        """Decorate a function, a generator or a coroutine function, so that it holds the lock.

        A generator holds the lock from its first step until it ends or is closed. A coroutine
        waits for the lock without blocking its event loop.
        """
        if isinstance(function, staticmethod | classmethod):
            return cast("F", type(function)(self(function.__func__)))
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            return self._create_async_lock(self._source)(function)

        def new_lock(*args: Any, **kwargs: Any) -> Lock:
            spec = spec_for_call(self._source, args, kwargs)
            return Lock(self._get_session, self._create_async_lock, spec)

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
            with new_lock(*args, **kwargs):
                return (yield from function(*args, **kwargs))

        wrapper = guarded_generator if inspect.isgeneratorfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    def _acquire(self, spec: LockSpec, wait_ms: int | None, *, is_block: bool) -> _ThreadHold:
        session, caller = self._get_session(), threading.get_ident()
        statement = self._entering.pop(caller, None)
        enclosing = session.claims_of(caller)
        reentered = find_reentered(enclosing, spec, wait_ms)
        claim = reentered or ThreadClaim(session, spec, caller, is_block=is_block)
        hold = _ThreadHold(claim, cast("LockHandle", None), caller, is_block=is_block)
        if is_block and statement is not None:
            statement.hold = hold
            hold.guard = _guard(statement.exit_method, functools.partial(self._abandon, hold))
        try:
            claim.holds.add(hold)
            lease = claim.lease or session.acquire(claim, wait_ms, enclosing)
            if lease.lost:
                raise lease_lost(spec.names)
            hold.handle = LockHandle(
                handles.create_handle(spec.names, lease, claim.spec.options.ttl_ms)
            )
            hold.handle._loss_waiters = claim.loss_waiters
            self._holds.append(hold)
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


def _guard(
    exit_reference: weakref.ref[_ExitMethod], on_dropped: Callable[[], None]
) -> weakref.ref[_ExitMethod] | None:
    """Call `on_dropped` when a `with` statement ends, for as long as the result is referenced."""
    exit_method = exit_reference()
    return None if exit_method is None else weakref.ref(exit_method, lambda _: on_dropped())
