"""Holding a lock for the duration of a job, as `run` and `elect` do.

A job is a user's command together with every process that it starts.
"""

import asyncio
import math
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

from lock_manager.cli.holders import describe_holders
from lock_manager.cli.program import Connection, fail_with
from lock_manager.client import (
    LeaseLost,
    LockClient,
    LockError,
    LockHandle,
    LockHeld,
    LockTimeout,
)
from lock_manager.vendor.nodekit.cli import commands, subprocesses, terminal
from lock_manager.vendor.nodekit.system.tasks import start_restarting

EXIT_LOCK_LOST = 70
EXIT_TIME_LIMIT = 124  # As in timeout(1).
# The job receives SIGTERM when at most this share of the lease remains. Renewals start when a third
# of the lease has passed, so a failover may take another third without disturbing the job.
WARNING_SHARE = 1 / 3
# The client IDs of the enclosing `run` and `elect` commands, separated by spaces.
ANCESTORS_VARIABLE = "LOCK_CLIENT_IDS"
WATCH_RETRY_S = 1.0


@dataclass(frozen=True, kw_only=True)
class LockOptions:
    """The lock that a subcommand requests. A `wait_s` of `None` waits without a limit.

    With a `conflict_exit_code`, a lock that is not available is not reported as an error.
    """

    name: str
    wait_s: float | None
    ttl_s: float
    lock_type: str = "exclusive"
    permits: int | None = None
    limit: int | None = None
    value: str | None = None
    min_hold_s: float | None = None
    conflict_exit_code: int | None = None


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """The settings of a job. With `detach`, its background processes do not keep the lock."""

    command: Sequence[str]
    grace_s: float
    max_time_s: float | None = None
    detach: bool = False


class _HeldByAncestor(LockError):
    """The lock cannot be granted before this process exits, because its own job holds it."""


class HeldLock:
    """A lock that a subcommand holds.

    Attributes:
        handle: The client's handle, with the fencing token.
        revoked: Set when the cluster reports that the lock was taken away.
    """

    def __init__(self, options: LockOptions, client_id: str, handle: LockHandle) -> None:
        self._options = options
        self._client_id = client_id
        self.handle = handle
        self.revoked = asyncio.Event()

    async def run_job(self, runner: subprocesses.CommandRunner, job: JobOptions) -> int:
        """Run a job that does not outlive the lock, and return its exit code."""
        variables = {
            "LOCK_NAME": self._options.name,
            "LOCK_FENCING_TOKEN": str(self.handle.fencing_token),
            ANCESTORS_VARIABLE: " ".join([*_ancestor_ids(), self._client_id]),
        }
        lease = subprocesses.Lease(
            lambda: 0.0 if self.revoked.is_set() else self.handle.remaining,
            warning_s=min(job.grace_s, self._options.ttl_s * WARNING_SHARE),
            revoked=self.revoked,
        )
        try:
            async with asyncio.timeout(job.max_time_s):
                return await runner.run(
                    job.command,
                    variables,
                    grace_s=job.grace_s,
                    lease=lease,
                    wait_for_descendants=not job.detach,
                )
        except TimeoutError:
            message = f"lock-manager: terminated {job.command[0]} after {job.max_time_s:g} s"
            terminal.echo(terminal.escape(message), error=True)
            return EXIT_TIME_LIMIT

    async def watch_for_revocation(self, client: LockClient) -> None:
        """Set `revoked` as soon as the lock is released by someone else, such as an operator.

        The next holder starts immediately in that case. Without this watch, the job would continue
        until the next renewal fails.
        """
        while not self.revoked.is_set():
            try:
                await client._wait_until_released(self._options.name, self.handle.fencing_token)
            except LockError:  # For example, the cluster has no leader.
                await asyncio.sleep(WATCH_RETRY_S)  # The lease protects the job in the meantime.
            else:
                self.revoked.set()


def hold_and_exit(
    connection: Connection,
    options: LockOptions,
    work: Callable[[HeldLock, subprocesses.CommandRunner], Awaitable[int]],
) -> NoReturn:
    """Acquire a lock, call `work` while holding it, and exit with the code that `work` returns.

    If the lock cannot be acquired or is lost, print why and exit with the corresponding code.
    """
    action = "acquire"

    async def main(runner: subprocesses.CommandRunner) -> int:
        nonlocal action
        client = connection.create_client()
        async with client, _acquire(client, options) as handle:
            action = "release"
            lock = HeldLock(options, client.client_id, handle)
            watcher = start_restarting("revocations", lambda: lock.watch_for_revocation(client))
            try:
                return await work(lock, runner)
            finally:
                watcher.cancel()

    name = options.name
    try:
        exit_code = subprocesses.run(main)
    except _HeldByAncestor:
        commands.fail(
            f"{name} is held by an enclosing lock-manager command, which waits for this one",
            commands.EXIT_TEMPFAIL,
        )
    except LockHeld as error:
        state = f"held by {describe_holders(error.holders)}" if error.holders else "not available"
        _exit_on_conflict(options, f"{name} is {state}")
    except LockTimeout:
        _exit_on_conflict(options, f"timed out after {options.wait_s:g} s waiting for {name}")
    except LeaseLost, subprocesses.LeaseExpiring:
        commands.fail(
            f"{name} was lost: its lease could not be renewed in time, or it was released by "
            "another client",
            EXIT_LOCK_LOST,
        )
    except LockError as error:
        fail_with(f"{action} {name!r}", error)
    subprocesses.exit_with(exit_code)


def _exit_on_conflict(options: LockOptions, message: str) -> NoReturn:
    if options.conflict_exit_code is not None:
        sys.exit(options.conflict_exit_code)
    commands.fail(message, commands.EXIT_TEMPFAIL)


@asynccontextmanager
async def _acquire(client: LockClient, options: LockOptions) -> AsyncIterator[LockHandle]:
    """Hold the lock for the duration of the block.

    In two cases, the first attempt does not wait. Without a limit on the wait, it keeps a wrong URL
    from being retried forever. Inside another job, it reveals whether that job holds the lock.
    """
    async with AsyncExitStack() as stack:

        async def attempt(wait_s: float) -> LockHandle:
            lock = client.lock(
                options.name,
                lock_type=options.lock_type,
                permits=options.permits,
                limit=options.limit,
                wait=wait_s,
                ttl=options.ttl_s,
                min_hold=options.min_hold_s,
                value=options.value,
            )
            return await stack.enter_async_context(lock)

        wait_s = math.inf if options.wait_s is None else options.wait_s
        probes_first = wait_s == math.inf or bool(_ancestor_ids())
        try:
            handle = await attempt(0 if probes_first else wait_s)
        except LockHeld as error:
            if _is_blocked_by_ancestors(options, error.holders):
                raise _HeldByAncestor from None
            if not wait_s:
                raise
            handle = await attempt(wait_s)
        yield handle


def _ancestor_ids() -> tuple[str, ...]:
    return tuple(os.environ.get(ANCESTORS_VARIABLE, "").split())


def _is_blocked_by_ancestors(options: LockOptions, holders: list[dict[str, Any]]) -> bool:
    """Return whether a request that could not be granted has to wait for an enclosing job."""
    # For a shared lock or a semaphore, the client adds a suffix to its ID.
    ancestors = [
        holder
        for holder in holders
        if holder["client_id"].startswith(_ancestor_ids()) and not holder.get("released")
    ]
    if options.limit is None:
        return bool(ancestors)
    ancestor_permits: int = sum(holder["permits"] for holder in ancestors)
    return ancestor_permits + (options.permits or 1) > options.limit
