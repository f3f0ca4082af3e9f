"""`Lock`, the asyncio client's counterpart of `asyncio.Lock`."""

import asyncio
import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Hashable
from contextlib import aclosing
from types import FrameType, TracebackType
from typing import Any, Never, cast

from lock_manager.client.base import SpecSource, check_decorated, require_spec, spec_for_call
from lock_manager.client.cancellation import BlockCanceler
from lock_manager.client.errors import LockError, is_busy, lease_lost, not_held
from lock_manager.client.handles import LockHandle, create_handle
from lock_manager.client.leases import Lease
from lock_manager.client.ownership import (
    Attempt,
    Caller,
    Hold,
    LockHolds,
    LookupTarget,
    PairedExit,
    Statement,
    calling_frame,
    records_lookup,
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


class Lock(LookupTarget, AsyncOnly):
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

    If a block inside an asynchronous generator loses its lock, the client cancels whichever task is
    running the generator or the body of its `async for` loop. A canceled loop body raises
    `LeaseLost` only if the generator is wrapped in `contextlib.aclosing` in the same task.
    Otherwise the task ends as canceled, and the client logs a warning. With `owner=`, the client
    always cancels the task that entered the block.

    In these cases, code keeps running after a loss, so it must check `held.lost`:

    * A generator is stepped with `anext` or through another iterator, and its steps are so short
      that the client never finds it running.
    * The lock decorates a generator, including one under `asynccontextmanager`. The generator's
      next step raises `LeaseLost`.
    * Another task has entered the block.
    """

    def __init__(
        self, get_session: Callable[[], Session], source: SpecSource, owner: Hashable = None
    ) -> None:
        self._get_session = get_session
        self._source = source
        self._owner = owner
        self._lookup = None
        self._holds: LockHolds[_TaskHold] = LockHolds()
        self._call_holds: LockHolds[_TaskHold] = LockHolds()  # Those of decorated functions.

    @property
    def held(self) -> LockHandle | None:
        """The handle of the caller's hold, with its fencing token, or None if there is no hold.

        Inside a function that this lock decorates, it is the handle of the current call.
        Otherwise, `held` and `release` use the first of these holds that exists:

        1. The caller's latest hold, even if it is lost. This includes a hold that a helper acquired
           for the caller, as in `asyncio.to_thread(lock.acquire)` with the blocking client, or in
           `asyncio.wait_for(lock.acquire(), 5)`.
        2. The latest hold that another function of the same thread or task took with `acquire`.
        3. The latest hold that `acquire` took in the caller's context, for example before the
           caller's task was created.
        4. The hold that another caller took with `acquire`, as with a `threading.Lock`.

        A caller whose acquire has failed or was canceled, or whose own hold has ended, does not
        reach another caller's hold through the same lock object. It gets None from `held`, and
        `RuntimeError` from `release`. This applies to the whole task that ran the acquire, and on a
        thread to the function that used the lock. It ends when that task or thread acquires the
        lock again. Workers that both take permits and return those of others must therefore use
        handles.

        Raises:
            AmbiguousHold: The caller has no hold of its own, and other callers have several.
        """
        caller = self._caller(calling_frame())
        hold = self._call_holds.select_own(caller, is_reading=True)
        hold = hold or self._select(caller, is_reading=True)
        return None if hold is None else hold.handle

    def locked(self) -> bool:
        """Return whether this object holds the lock. `LockClient.holders` queries the cluster."""
        return self._holds.is_held()

    @records_lookup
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
            DeadlockDetected: Waiting would have caused a deadlock.
            Refused: The server rejected the request.
            Unavailable: No node responded within the wait plus the client's `timeout`.
        """
        return await self._try_acquire(self._caller(calling_frame()), blocking, timeout) is not None

    @records_lookup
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
            DeadlockDetected: Waiting would have caused a deadlock.
            Refused: The server rejected the request.
            Unavailable: No node responded within the wait plus the client's `timeout`.
        """
        hold = await self._try_acquire(self._caller(calling_frame()), blocking, timeout)
        if hold is None:
            return None
        hold.has_shared_handle = True
        return hold.handle

    @records_lookup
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
        caller = self._caller(calling_frame())
        while (hold := self._select(caller, is_reading=False)) is not None:
            if hold.lock_holds.take(hold):
                return hold.release()
        raise not_held()

    async def __aenter__(self) -> LockHandle:
        spec = require_spec(self._source)
        hold = await self._acquire(
            spec, spec.options.wait_ms, self._caller(calling_frame()), is_block=True
        )
        return hold.handle

    async def _exit(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        statement: Statement | None = None,
    ) -> None:
        hold = self._holds.paired_with(statement) or self._holds.select_block(
            self._caller(calling_frame()), statement
        )
        if hold.is_active:
            hold.handle._mark_if_interrupted(error)
        await hold.release().wait()
        was_canceled_by_loss = hold.was_canceled_by_loss
        # If the body of a loop was canceled, `aclosing` closes the generator in the same task.
        is_closed_by_loop = (
            isinstance(error, GeneratorExit)
            and hold.canceler is not None
            and was_canceled_by_loss
            and hold.canceler.canceled_task is asyncio.current_task()
        )
        is_own_cancellation = was_canceled_by_loss and isinstance(error, asyncio.CancelledError)
        if is_own_cancellation or is_closed_by_loop:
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

        async def guarded(*args: Any, **kwargs: Any) -> Any:
            lock = Lock(self._get_session, spec_for_call(self._source, args, kwargs), self._owner)
            lock._holds = self._call_holds
            async with lock:
                return await function(*args, **kwargs)

        async def guarded_generator(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
            # `async with` would cancel the consumer while the generator is suspended.
            spec = spec_for_call(self._source, args, kwargs)
            lock = Lock(self._get_session, spec, self._owner)
            lock._holds = self._call_holds
            hold = await lock._acquire(
                spec, spec.options.wait_ms, lock._caller(inspect.currentframe()), is_block=False
            )
            try:
                async with aclosing(function(*args, **kwargs)) as generator:
                    # While the generator is being canceled, this frame may not be on the stack.
                    hold.add_block(getattr(generator, "ag_frame", None))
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
            except BaseException as error:
                if hold.is_active:
                    hold.handle._mark_if_interrupted(error)
                raise
            finally:
                handle = hold.handle
                await hold.release().wait()
                del hold  # It refers to this frame.
            handle._check_released()

        wrapper = guarded_generator if inspect.isasyncgenfunction(function) else guarded
        return cast("F", functools.wraps(function)(wrapper))

    def _call_handle(self, frame: FrameType | None) -> LockHandle | None:
        """Return the handle of the decorated call in which `frame` runs, if any."""
        hold = self._call_holds.select_own(self._caller(frame), is_reading=True)
        return None if hold is None else hold.handle

    def _caller(self, frame: FrameType | None) -> Caller:
        return Caller(frame, self._owner, self._lookup, is_async=True)

    def _select(self, caller: Caller, *, is_reading: bool) -> _TaskHold | None:
        hold = self._holds.select(caller, is_reading=is_reading)
        if hold is None and self._owner is not None and isinstance(self._source, LockSpec):
            try:
                session = self._get_session()
            except RuntimeError:  # A closed client holds nothing.
                return None
            return cast(
                "_TaskHold | None",
                session.holds.select_named(caller, self._source, is_reading=is_reading),
            )
        return hold

    async def _try_acquire(
        self, caller: Caller, blocking: bool, timeout: Duration | None
    ) -> _TaskHold | None:
        spec = require_spec(self._source)
        try:
            wait_ms = acquire_wait_ms(spec, blocking, timeout)
            return await self._acquire(spec, wait_ms, caller, is_block=False)
        except LockError as error:
            if is_busy(error):
                return None
            raise

    async def _acquire(
        self, spec: LockSpec, wait_ms: int | None, caller: Caller, *, is_block: bool
    ) -> _TaskHold:
        session = self._get_session()
        attempt = Attempt(self._holds, session.holds, caller, is_block=is_block)
        claim = attempt.find_reentered(spec, wait_ms)
        if claim is not None and (hold := _TaskHold(attempt, claim)).join_claim():
            lease = claim.lease
        else:
            claim = Claim(session, spec, caller.task, is_block=is_block)
            attempt.prepare(claim)
            hold = _TaskHold(attempt, claim)
            try:
                lease = await session.acquire(claim, wait_ms)
            except BaseException as error:
                attempt.fail(claim, error)
                raise
            hold.join_claim()
        hold.handle = create_handle(spec.names, claim, lease)
        hold.handle._release = hold.release_by_handle
        if is_block:
            hold.canceler = BlockCanceler(hold)
        for lost_hold in attempt.succeed(hold):
            lost_hold.release()
        if lease.lost:
            hold.release()
            raise lease_lost(spec.names)
        return hold
