"""`Lock`, the asyncio client's counterpart of `asyncio.Lock`."""

import asyncio
import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from types import TracebackType
from typing import Any, Never, cast

from lock_manager.client.base import check_decorated, require_spec, spec_for_call
from lock_manager.client.base_lock import BaseLock
from lock_manager.client.cancellation import BlockCanceler
from lock_manager.client.errors import LockError, is_busy, lease_lost
from lock_manager.client.handles import LockHandle, create_handle
from lock_manager.client.leases import Lease
from lock_manager.client.ownership import (
    Attempt,
    Caller,
    Hold,
    PairedExit,
    Statement,
    find_call,
    running_call,
)
from lock_manager.client.session import Claim, Session
from lock_manager.client.specs import LockSpec, acquire_wait_ms
from lock_manager.vendor.nodekit.client.arguments import Duration
from lock_manager.vendor.nodekit.client.runtime.async_only import AsyncOnly


class _TaskHold(Hold[Claim, LockHandle]):
    """A hold by a task.

    Attributes:
        canceler: For a block, the object that cancels its task when the lock is lost.
        was_canceled_by_loss: Whether the loss alone has canceled the task. Set by `release`.
    """

    canceler: BlockCanceler | None = None
    was_canceled_by_loss = False

    def release(self) -> _Release:
        """End the hold, and start releasing its locks unless another hold shares them."""
        claim, handle = self.claim, self.handle
        if not self.is_active:
            return _Release(handle, claim, None)
        handle._release = None
        self.was_canceled_by_loss = self.canceler is not None and self.canceler.stop()
        return _Release(handle, claim, claim.session.end(claim) if self.end() else None)

    def abandon(self) -> None:
        """Release the hold without waiting for the cluster."""
        self.release()

    def release_by_handle(self) -> _Release:
        """Release the hold, and leave nothing for the end of its block to release."""
        self.was_released_by_handle = True
        return self.release()


class _Release(Coroutine[Any, Any, None]):
    """The release of an ended hold. Awaiting it sends the request from the running event loop.

    If the caller drops this object instead, the background thread sends the request immediately.
    `lease` is None if the lock was lost, or if another hold keeps it.

    The class implements `Coroutine`, so that `asyncio.create_task` accepts it. A native coroutine
    would warn if it is never awaited.
    """

    def __init__(self, handle: LockHandle, claim: Claim, lease: Lease | None) -> None:
        self._handle = handle
        self._claim = claim
        self._lease = lease

    async def wait(self) -> None:
        """Release the locks, and wait for the cluster."""
        if self._lease is not None:
            await self._claim.session.release(self._claim, self._lease)

    def __await__(self) -> Generator[Any]:
        yield from self.wait().__await__()
        self._handle._check_released()

    _steps = functools.cached_property(__await__)

    def send(self, value: None) -> Any:
        return self._steps.send(value)

    def throw(self, *error: Any) -> Any:
        return self._steps.throw(*error)

    def close(self) -> None:
        self._steps.close()

    def __del__(self) -> None:
        if self._lease is not None and not self._claim.is_released:
            self._claim.session.abandon(self._claim)


class Lock(BaseLock[Session, _TaskHold], AsyncOnly):
    """A distributed lock with the interface of `asyncio.Lock`. `LockClient.lock` creates it.

    Use it in an `async with` statement, as a decorator, or through `acquire` and `release`. It may
    be used repeatedly, and by several tasks.

    `async with` yields a `LockHandle`. If the lock is lost, the block is canceled and raises
    `LeaseLost`. Entering the block raises `LockHeld`, `LockTimeout`, `DeadlockDetected`, `Refused`
    or `Unavailable` if the lock cannot be acquired, and `RuntimeError` if the client is not open.

    Canceling a block does not stop a thread that it has started with `asyncio.to_thread`. The lock
    is released nevertheless, and `held.lost` becomes true first.

    Canceling an acquire waits until the cluster has withdrawn the request, so that the lock is not
    granted afterward. During an outage, that delays `CancelledError` and `asyncio.timeout` by up to
    5 s, and the client then continues in the background.

    A loss cancels the task that has entered the block, also if the block is inside a suspended
    asynchronous generator. That task raises `LeaseLost` only if it wraps the generator in
    `contextlib.aclosing`, and otherwise ends as canceled.

    In these cases, code keeps running after a loss, so it must check `held.lost`:

    * Another task runs the code, for example by resuming the generator that has entered the block.
    * The lock decorates a generator, including one under `asynccontextmanager`. The generator's
      next step raises `LeaseLost`.
    """

    @property
    def held(self) -> LockHandle | None:
        """The handle of the caller's hold, with its fencing token, or None if there is no hold.

        Inside a function that this lock decorates, it is the handle of the current call.
        Otherwise, `held` and `release` use the first of these holds that exists:

        1. The owner's latest hold, even if it is lost.
        2. The latest hold in the caller's context, which the code that has started the caller's
           task or thread has acquired. `release` ends no such hold of a block.
        3. The only hold that another caller took with `acquire`, as with a `threading.Lock`.

        Steps 2 and 3 do not apply to a caller that has itself requested the lock through this
        object. If its acquire has failed or its hold has ended, it gets None from `held`, and
        `RuntimeError` from `release`. Code that both takes holds and releases those of other
        callers must therefore use handles.

        Raises:
            AmbiguousHold: The caller has no hold of its own, and other callers have several.
        """
        hold = find_call(self) or self._select(is_reading=True)
        return None if hold is None else hold.handle

    def locked(self) -> bool:
        """Return whether this object holds the lock. `LockClient.holders` queries the cluster."""
        return self._holds.is_held()

    async def acquire(
        self,
        blocking: bool = True,
        timeout: Duration | None = None,
    ) -> bool:
        """Acquire the lock, and keep it until `release` is called.

        The task is not canceled if the lock is lost. Use `held.lost` or `held.wait_lost()`.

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
        return await self._try_acquire(blocking, timeout) is not None

    async def acquire_handle(
        self, blocking: bool = True, timeout: Duration | None = None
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
        hold = await self._try_acquire(blocking, timeout)
        if hold is None:
            return None
        hold.has_shared_handle = True
        return hold.handle

    def release(self) -> _Release:
        """Start releasing the lock.

        `held` describes which hold this refers to. If the caller has no hold and other callers have
        several permits or shared holds, the oldest one is released, because they are
        interchangeable. A lost one is released first, which raises `LeaseLost`.

        Returns:
            An awaitable that finishes when the cluster has released the lock. It raises `LeaseLost`
            if the lock had been lost, and `Refused` if the cluster rejects the release. The release
            also completes if the result is not awaited. If no node responds for 5 s, the awaitable
            finishes with a warning in the log, and the client keeps trying until it is closed.

        Raises:
            AmbiguousHold: The caller has no hold, and an exclusive lock has a lost and a newer one.
            RuntimeError: The lock is not held.
        """
        return self._take_hold().release()

    async def __aenter__(self) -> LockHandle:
        spec = require_spec(self._source)
        hold = await self._acquire(spec, spec.options.wait_ms, Statement.take(self), is_block=True)
        return hold.handle

    async def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: Statement,
    ) -> None:
        hold = self._holds.select_block(Caller(self._owner), statement)
        if hold.is_active:
            hold.handle._mark_if_interrupted(error)
        await hold.release().wait()
        # If the body of a loop was canceled, `aclosing` closes the generator in the same task.
        is_closed_by_loop = (
            isinstance(error, GeneratorExit)
            and hold.canceler is not None
            and hold.canceler.task is asyncio.current_task()
        )
        is_canceled = is_closed_by_loop or isinstance(error, asyncio.CancelledError)
        if is_canceled and hold.was_canceled_by_loss:
            raise lease_lost(hold.handle.names) from None
        if error is None:
            hold.handle._check_released()

    __aexit__ = PairedExit(_exit)

    def __call__[F: Callable[..., Any]](
        self, function: F | None = None, /, *args: Never, **kwargs: Never
    ) -> F:
        """Decorate a coroutine function or an asynchronous generator, so that it holds the lock.

        A generator holds the lock from its first step until it ends or is closed. If the lock is
        lost, its next step raises `LeaseLost`.

        To read `held` in the function, assign the lock to a variable and decorate with `@lock`. Put
        the lock below other decorators, such as `asynccontextmanager`.
        """
        function = check_decorated(function, args, kwargs)
        if isinstance(function, staticmethod | classmethod):
            return cast("F", type(function)(self(function.__func__)))
        if inspect.isgeneratorfunction(function):
            raise TypeError("use lock_manager.blocking.LockClient to guard a synchronous generator")

        def new_lock(*args: Any, **kwargs: Any) -> Lock:
            return Lock(self._get_session, spec_for_call(self._source, args, kwargs), self._owner)

        async def guarded(*args: Any, **kwargs: Any) -> Any:
            async with (lock := new_lock(*args, **kwargs)):
                with running_call(self, lock._holds.select_only()):
                    return await function(*args, **kwargs)

        async def guarded_generator(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
            # `async with` would cancel the consumer while the generator is suspended.
            lock, generator = new_lock(*args, **kwargs), function(*args, **kwargs)
            spec = require_spec(lock._source)
            hold = await lock._acquire(spec, spec.options.wait_ms, is_block=True, is_generator=True)
            try:
                try:
                    # Async generators have no `yield from`, so pass on each value or exception
                    # that the consumer sends.
                    resume = functools.partial(generator.asend, None)
                    while not hold.handle.lost:
                        try:
                            with running_call(self, hold):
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
                    with running_call(self, hold):
                        await generator.aclose()
            except BaseException as error:
                if hold.is_active:
                    hold.handle._mark_if_interrupted(error)
                raise
            finally:
                await hold.release().wait()
            hold.handle._check_released()

        wrapper = guarded_generator if inspect.isasyncgenfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    async def _try_acquire(self, blocking: bool, timeout: Duration | None) -> _TaskHold | None:
        spec = require_spec(self._source)
        wait_ms = acquire_wait_ms(spec, blocking, timeout)
        try:
            return await self._acquire(spec, wait_ms, is_block=False)
        except LockError as error:
            if is_busy(error):
                return None
            raise

    async def _acquire(
        self,
        spec: LockSpec,
        wait_ms: int | None,
        statement: Statement | None = None,
        *,
        is_block: bool,
        is_generator: bool = False,
    ) -> _TaskHold:
        session, caller = self._get_session(), Caller(self._owner)
        attempt = Attempt(self._holds, session.holds, caller, statement, is_block=is_block)
        claim = session.holds.find_reentered(caller, spec, wait_ms)
        if claim is not None and (hold := attempt.create_hold(_TaskHold, claim)).join_claim():
            lease = claim.lease
        else:
            # A suspended generator may never get to end its claim after a loss.
            claim = Claim(session, spec, caller.task, is_block=is_block and not is_generator)
            session.holds.relate(claim, caller)
            hold = attempt.create_hold(_TaskHold, claim)
            try:
                lease = await session.acquire(claim, wait_ms)
            except BaseException as error:
                attempt.fail(claim, error)
                raise
            hold.join_claim()
        hold.handle = create_handle(spec.names, claim, lease)
        hold.handle._release = hold.release_by_handle
        if is_block and not is_generator:
            hold.canceler = BlockCanceler(claim, caller)
        attempt.succeed(hold)
        if lease.lost:
            hold.release()
            raise lease_lost(spec.names)
        return hold
