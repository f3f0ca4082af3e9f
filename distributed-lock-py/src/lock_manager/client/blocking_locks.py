"""`Lock` and `LockHandle` of the blocking client."""

import functools
import inspect
import math
from collections.abc import AsyncGenerator, Callable, Generator, Hashable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, Never, cast

from lock_manager.client import handles, locks
from lock_manager.client.base import SpecSource, check_decorated, require_spec, spec_for_call
from lock_manager.client.base_lock import BaseLock
from lock_manager.client.blocking_session import BlockingSession, ThreadClaim
from lock_manager.client.errors import LockError, is_busy, lease_lost
from lock_manager.client.leases import lease_time
from lock_manager.client.ownership import (
    Attempt,
    Caller,
    Hold,
    PairedEnter,
    PairedExit,
    Statement,
    find_call,
    running_call,
)
from lock_manager.client.specs import LockSpec, acquire_wait_ms
from lock_manager.vendor.nodekit.client.arguments import Duration, to_seconds
from lock_manager.vendor.nodekit.client.runtime.background import Waiter
from lock_manager.vendor.nodekit.client.runtime.blocking import Wrapped
from lock_manager.vendor.nodekit.client.transport.socket_transport import run_inline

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
        self._hold: _ThreadHold | None = None  # Set while the hold lasts.

    def inner(self) -> handles.LockHandle:
        """Return the underlying asynchronous handle."""
        return self._inner

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost, so that another client may hold it now.

        This also becomes true if the block is interrupted, before the lock is released.
        """
        return self._inner.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to last without another renewal."""
        return self._inner.remaining

    def release(self) -> None:
        """Release this hold and no other. Any thread may call this method.

        Raises:
            LeaseLost: The lock had been lost, so another client may have held it in the meantime.
            Refused: The cluster has rejected the release, so the lock is still held.
            RuntimeError: The hold was already released.
        """
        hold, self._hold = self._hold, None
        if hold is None:
            self._inner.release()  # This raises, unless a decorated coroutine has the hold.
        else:
            hold.was_released_by_handle = True
            hold.release(report_failure=True)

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
        waiter, claim = Waiter(), self._inner._claim
        observers = {} if claim is None else claim.observers
        try:
            observers[waiter.set] = None
            while not self.lost and (left_s := deadline_s - lease_time()) > 0:
                if claim is not None and claim.is_released:
                    break
                if waiter.wait(min(left_s, self.remaining or math.inf)):
                    break
        finally:
            observers.pop(waiter.set, None)
        return self.lost


class _ThreadHold(Hold[ThreadClaim, LockHandle]):
    """A hold of the blocking client.

    Attributes:
        guard: For a `with` block, a weak reference whose callback abandons the hold.
    """

    guard: object = None

    def release(self, *, report_failure: bool) -> None:
        """End the hold, and release its locks unless another hold shares them."""
        claim = self.claim
        try:
            if self.end():
                claim.session.release(claim)
            self.guard = self.handle._hold = None
        except BaseException:
            self.abandon()
            raise
        if report_failure and claim.session.is_in_own_process:
            self.handle.inner()._check_released()

    def abandon(self) -> None:
        """End the hold in any state. Its locks are released in the background."""
        if self.end():
            self.claim.session.abandon(self.claim)
        if hasattr(self, "handle"):
            self.handle._hold = None
        self.guard = None


class _GeneratorSteps(Generator[Any, Any, Any]):
    """A decorated generator, each step of which runs with the hold of its call."""

    def __init__(
        self, lock: Lock, hold: _ThreadHold | None, generator: Generator[Any, Any, Any]
    ) -> None:
        self._running = functools.partial(running_call, lock, hold)
        self._generator = generator

    def send(self, value: Any) -> Any:
        with self._running():
            return self._generator.send(value)

    def throw(self, *error: Any) -> Any:
        with self._running():
            return self._generator.throw(*error)


class Lock(BaseLock[BlockingSession, _ThreadHold]):
    """A distributed lock with the interface of `threading.Lock`. `LockClient.lock` creates it.

    Use it in a `with` statement, as a decorator, or through `acquire` and `release`. It may be used
    repeatedly, and by several threads.

    `with` yields a `LockHandle`. If the lock was lost, the block raises `LeaseLost` when it ends,
    unless it is raising another exception. Entering the block raises `LockHeld`, `LockTimeout`,
    `DeadlockDetected`, `Refused` or `Unavailable` if the lock cannot be acquired.

    A suspended generator that is dropped inside a block keeps the lock until the garbage collector
    closes it. That can take indefinitely long if it is part of a reference cycle.
    """

    def __init__(
        self,
        get_session: Callable[[], BlockingSession],
        create_async_lock: Callable[[SpecSource, Hashable], locks.Lock],
        source: SpecSource,
        owner: Hashable = None,
    ) -> None:
        super().__init__(get_session, source, owner)
        self._create_async_lock = create_async_lock
        self._async_lock: locks.Lock | None = None

    @property
    def held(self) -> LockHandle | None:
        """The handle of the caller's hold, with its fencing token, or None if there is no hold.

        Inside a function that this lock decorates, it is the handle of the current call.
        Otherwise, the rules of `lock_manager.Lock.held` select the hold.

        Raises:
            AmbiguousHold: The caller has no hold of its own, and other callers have several.
        """
        if (hold := find_call(self._async_lock)) is not None:
            return LockHandle(hold.handle)
        hold = find_call(self) or self._select(is_reading=True)
        return None if hold is None else hold.handle

    def locked(self) -> bool:
        """Return whether any client holds the lock, or one of the locks.

        A lock that was released early counts as held until its minimum hold time ends.

        Raises:
            Unavailable: No node responded in time.
        """
        if self._holds.is_held():
            return True
        protocol = self._get_session().protocol
        return any(
            run_inline(protocol.is_locked(name)) for name in require_spec(self._source).names
        )

    def acquire(self, blocking: bool = True, timeout: Duration | None = -1) -> bool:
        """Acquire the lock, and keep it until `release` is called.

        After a loss, you may call `acquire` again without `release`. If workers use the lost hold,
        give them its handle, because `held` on another thread then returns the new one.

        Args:
            blocking: If false, do not wait for the lock.
            timeout: How long to wait. The default is the lock's `wait` if that was given, and
                otherwise there is no limit.

        Returns:
            Whether the lock was acquired.

        Raises:
            DeadlockDetected: Waiting would have caused a deadlock. This includes `NestedLock`.
            AmbiguousHold: A reentrant lock without `owner` is already held through `acquire`.
            Refused: The server rejected the request.
            Unavailable: No node responded within the wait plus the client's `timeout`.
        """
        return self._try_acquire(blocking, timeout) is not None

    def acquire_handle(
        self, blocking: bool = True, timeout: Duration | None = -1
    ) -> LockHandle | None:
        """Acquire the lock like `acquire`, and return the handle of this grant.

        Args:
            blocking: See `acquire`.
            timeout: See `acquire`.

        Returns:
            A handle whose `release` ends exactly this hold, or None if the lock was not acquired.

        Raises:
            DeadlockDetected: Waiting would have caused a deadlock. This includes `NestedLock`.
            AmbiguousHold: A reentrant lock without `owner` is already held through `acquire`.
            Refused: The server rejected the request.
            Unavailable: No node responded within the wait plus the client's `timeout`.
        """
        hold = self._try_acquire(blocking, timeout)
        if hold is None:
            return None
        hold.has_shared_handle = True
        return hold.handle

    def release(self) -> None:
        """Release the lock. `lock_manager.Lock.release` describes which hold this refers to.

        Raises:
            LeaseLost: The lock had been lost, so another client may have held it in the meantime.
            Refused: The cluster has rejected the release, so the lock is still held.
            AmbiguousHold: The caller has no hold, and an exclusive lock has a lost and a newer one.
            RuntimeError: The lock is not held.
        """
        self._take_hold().release(report_failure=True)

    def _enter(self) -> LockHandle:
        spec = require_spec(self._source)
        return self._acquire(spec, spec.options.wait_ms, Statement.take(self), is_block=True).handle

    def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: Statement,
    ) -> None:
        if statement.was_dropped:
            return  # The garbage collector has abandoned the hold, and now closes its generator.
        hold = self._holds.select_block(Caller(self._owner), statement)
        if hold.is_active:
            hold.handle.inner()._mark_if_interrupted(error)
        if not hold.was_released_by_handle:
            hold.release(report_failure=exc_type is None)

    __enter__ = PairedEnter(_enter)
    __exit__ = PairedExit(_exit)

    # `threading.Condition` uses the next three methods. Its defaults assume a lock without reentry.

    def _is_owned(self) -> bool:
        return bool(self._holds_for_condition())

    def _release_save(self) -> list[_ThreadHold]:
        holds = self._holds_for_condition()
        for hold in reversed(holds):
            hold.release(report_failure=hold is holds[0])
        return holds

    def _acquire_restore(self, holds: list[_ThreadHold]) -> None:
        for hold in holds:
            self._acquire(require_spec(self._source), None, is_block=hold.is_block)

    def _holds_for_condition(self) -> list[_ThreadHold]:
        own_holds = self._holds.owned_by(Caller(self._owner))
        if own_holds or require_spec(self._source).options.reentrant:
            return own_holds
        # Like a `threading.Lock`, a lock without reentry has no owner.
        hold = self._holds.select_only()
        return [] if hold is None else [hold]

    def __call__[F: Callable[..., Any]](
        self, function: F | None = None, /, *args: Never, **kwargs: Never
    ) -> F:
        """Decorate a function, a generator or a coroutine function, so that it holds the lock.

        A generator holds the lock from its first step until it ends or is closed. A coroutine
        waits for the lock without blocking its event loop.

        To read `held` in the function, assign the lock to a variable and decorate with `@lock`. Put
        the lock below other decorators, such as `contextmanager`.
        """
        function = check_decorated(function, args, kwargs)
        if isinstance(function, staticmethod | classmethod):
            return cast("F", type(function)(self(function.__func__)))
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            self._async_lock = self._async_lock or self._create_async_lock(
                self._source, self._owner
            )
            return self._async_lock(function)

        def new_lock(*args: Any, **kwargs: Any) -> Lock:
            spec = spec_for_call(self._source, args, kwargs)
            return Lock(self._get_session, self._create_async_lock, spec, self._owner)

        original = inspect.unwrap(function)
        wraps_generator = inspect.isgeneratorfunction(original) or inspect.isasyncgenfunction(
            original
        )

        def guarded(*args: Any, **kwargs: Any) -> Any:
            with (lock := new_lock(*args, **kwargs)), running_call(self, lock._holds.select_only()):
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
            with (lock := new_lock(*args, **kwargs)):
                generator = function(*args, **kwargs)
                return (yield from _GeneratorSteps(self, lock._holds.select_only(), generator))

        wrapper = guarded_generator if inspect.isgeneratorfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    def _try_acquire(self, blocking: bool, timeout: Duration | None) -> _ThreadHold | None:
        spec = require_spec(self._source)
        wait_ms = acquire_wait_ms(spec, blocking, timeout)
        try:
            return self._acquire(spec, wait_ms, is_block=False)
        except LockError as error:
            if is_busy(error):
                return None
            raise

    def _acquire(
        self,
        spec: LockSpec,
        wait_ms: int | None,
        statement: Statement | None = None,
        *,
        is_block: bool,
    ) -> _ThreadHold:
        session, caller = self._get_session(), Caller(self._owner)
        attempt = Attempt(self._holds, session.holds, caller, statement, is_block=is_block)
        claim = session.holds.find_reentered(caller, spec, wait_ms)
        hold = attempt.create_hold(
            _ThreadHold, claim or ThreadClaim(session, spec, is_block=is_block)
        )
        hold.guard = statement and statement.call_when_dropped(hold.abandon)
        try:
            if not hold.join_claim():
                # Another thread of the same owner has just released the claim.
                hold.claim = ThreadClaim(session, spec, is_block=is_block)
                hold.join_claim()
            if (lease := hold.claim.lease) is None:
                session.holds.relate(hold.claim, caller)
                lease = session.acquire(hold.claim, wait_ms)
            if lease.lost:
                raise lease_lost(spec.names)
            hold.handle = LockHandle(handles.create_handle(spec.names, hold.claim, lease))
            hold.handle._hold = hold
            attempt.succeed(hold)
        except BaseException as error:
            hold.abandon()
            attempt.fail(hold.claim, error)
            raise
        return hold
