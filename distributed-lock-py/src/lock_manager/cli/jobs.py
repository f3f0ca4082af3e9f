"""The subcommands that hold a lock: `run` and `elect`."""

import shutil

import click

from lock_manager.cli.program import Connection, check_utf8, connection_options, duration_type
from lock_manager.vendor.nodekit.cli import commands
lazy from lock_manager.cli.holding import (
    WARNING_SHARE,
    HeldLock,
    JobOptions,
    LockOptions,
    hold_and_exit,
)
lazy from lock_manager.client import LeaseLost
lazy from lock_manager.vendor.nodekit.cli import subprocesses, terminal

DEFAULT_TTL_S = 10.0
MIN_TTL_S = 0.5

_ttl_option = click.option(
    "--ttl",
    "ttl_s",
    type=duration_type(MIN_TTL_S),
    help="Duration of the lease. If this machine dies, the lock is freed after this time. "
    "Default: 10 s, or three times --grace if that is longer.",
)
_grace_option = click.option(
    "--grace",
    "grace_s",
    type=duration_type(),
    help="Time between SIGTERM and SIGKILL when COMMAND must be stopped. If the lease is about to "
    "expire, the time is at most a third of --ttl. Default: 5 s.",
)


def _choose_ttl(ttl_s: float | None, grace_s: float | None) -> float:
    """Return the lease duration. The default leaves room for an explicit grace period."""
    return ttl_s or max(DEFAULT_TTL_S, (grace_s or 0) / WARNING_SHARE)


def _choose_grace(grace_s: float | None) -> float:
    return subprocesses.GRACE_S if grace_s is None else grace_s


def _choose_lock_type(shared: bool, limit: int | None, permits: int | None) -> str:
    """Return the lock type that the options select, or raise a usage error if they conflict."""
    if limit is None:
        if permits is not None:
            raise click.UsageError("--permits requires --limit.")
        return "shared" if shared else "exclusive"
    if shared:
        raise click.UsageError("--shared cannot be combined with --limit.")
    if permits is not None and permits > limit:
        raise click.UsageError(f"--permits ({permits}) must not exceed --limit ({limit}).")
    return "semaphore"


@click.command(cls=commands.WrapperCommand, short_help="Run a command while holding a lock.")
@connection_options
@click.option(
    "--wait",
    "wait_s",
    type=duration_type(),
    help="How long to wait for the lock. With 0, fail if it is held. Default: 0 with --min_hold, "
    "and otherwise no limit.",
)
@click.option(
    "--min_hold",
    "min_hold_s",
    type=duration_type(),
    help="Keep the lock unavailable for this long after acquiring it, even if COMMAND ends sooner. "
    "Other machines then skip the same scheduled job.",
)
@click.option(
    "-E",
    "--conflict_exit_code",
    type=click.IntRange(0, 255),
    metavar="CODE",
    help="If the lock is held or --wait has passed, print nothing and exit with this code instead "
    "of 75. Use 0 in a crontab.",
)
@click.option(
    "--max_time",
    "max_time_s",
    type=duration_type(0.001),
    help="Stop COMMAND after this time, and exit with 124.",
)
@_ttl_option
@_grace_option
@click.option("--shared", is_flag=True, help="Acquire a shared lock instead of an exclusive one.")
@click.option(
    "--limit",
    type=click.IntRange(1, 1 << 31),
    metavar="NUMBER",
    help="Use the lock as a semaphore with this many permits.",
)
@click.option(
    "--permits",
    type=click.IntRange(1),
    metavar="NUMBER",
    help="Number of the semaphore's permits to take. Default: 1.",
)
@click.option(
    "--detach",
    is_flag=True,
    help="Release the lock when COMMAND exits, even if it leaves processes in the background.",
)
@click.argument("name", callback=check_utf8)
@click.argument(
    "command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def run(
    connection: Connection,
    *,
    wait_s: float | None,
    min_hold_s: float | None,
    conflict_exit_code: int | None,
    max_time_s: float | None,
    ttl_s: float | None,
    grace_s: float | None,
    shared: bool,
    limit: int | None,
    permits: int | None,
    detach: bool,
    name: str,
    command: tuple[str, ...],
) -> None:
    """Wait for the lock NAME, run COMMAND while holding it, and exit with its exit code.

    \b
    lock-manager run nightly-backup --min_hold 5m -- ./backup.sh   # in the crontab of every machine

    Put options before COMMAND. All arguments after COMMAND are passed to it unchanged. COMMAND
    receives LOCK_NAME and LOCK_FENCING_TOKEN in its environment. A DURATION is a number of seconds,
    or has a unit as in 500ms, 30s, 5m, 2h or 1d.

    The lock is held until COMMAND and all processes that it started have exited.

    As under flock, COMMAND inherits the terminal, the open files and the ignored signals. A nested
    `run` for a lock that the job already holds fails immediately with 75.

    Signals are passed on to COMMAND only, so it can reload or shut down its own workers. If it
    exits after SIGTERM, SIGINT or SIGQUIT, its remaining processes receive SIGTERM, and SIGKILL
    after --grace. The same applies if it exits soon after SIGHUP, which means within --grace or
    5 s, whichever is longer. --max_time and a lost lease stop all processes together. Send signals
    to the process ID of `run`, because a signal to its whole process group reaches COMMAND twice.

    If the lease cannot be renewed, a supervisor process sends SIGTERM to all processes of the job.
    It does so --grace before the lease expires, but no earlier than a third of --ttl before. It
    sends SIGKILL 0.1 s before the expiry. This also works if `run` itself is suspended or killed.

    The operating system cannot stop everything in time. Pass LOCK_FENCING_TOKEN to any resource
    that must be safe in these cases:

    * `lock-manager release` gives the lock to the next client immediately. The job is killed
    without a grace period as soon as `run` is notified, which normally takes a few milliseconds.

    * A process in an uninterruptible system call, such as a write to a hung NFS mount, exits only
    when the call returns. A request that was already sent may still arrive.

    * If the whole machine is paused or asleep, the job is killed only after the machine resumes,
    and may run for a moment first.

    * Work that another service does for the job, as with `docker run`, `systemd-run` or `ssh`, is
    not part of the job. Processes of another user, as under `sudo`, cannot be killed.

    * If both `run` and its supervisor are killed with SIGKILL, only COMMAND itself dies on Linux,
    and nothing dies on macOS.

    * macOS cannot track orphans. A background process is missed if its parent exits within 0.25 s
    of starting it.

    * Windows has no SIGTERM, so the job is killed without a grace period. The job dies with `run`,
    but continues while `run` is suspended.

    Exit codes of `run` itself: 75 if the lock is held by another client, 70 if it was lost, 69 if
    no node is available, 124 after --max_time, and 126 or 127 if COMMAND cannot be run or found.
    """  # noqa: D301 - click needs the backspace character
    lock = LockOptions(
        name=name,
        # A request that waited would run the job again as soon as the minimum hold time ended.
        wait_s=0 if min_hold_s and wait_s is None else wait_s,
        ttl_s=_choose_ttl(ttl_s, grace_s),
        lock_type=_choose_lock_type(shared, limit, permits),
        permits=permits,
        limit=limit,
        min_hold_s=min_hold_s,
        conflict_exit_code=conflict_exit_code,
    )
    if min_hold_s and shutil.which(command[0]) is None:
        # Acquiring the lock would keep the other machines from running the job.
        message = f"{command[0]}: not found, or not executable"
        commands.fail(message, subprocesses.EXIT_NOT_FOUND)
    job = JobOptions(
        command=command, grace_s=_choose_grace(grace_s), max_time_s=max_time_s, detach=detach
    )
    hold_and_exit(connection, lock, lambda held, runner: held.run_job(runner, job))


@click.command(cls=commands.WrapperCommand, short_help="Become the leader of an election.")
@connection_options
@click.option(
    "--wait",
    "wait_s",
    type=duration_type(),
    help="How long to wait to be elected. Default: no limit.",
)
@_ttl_option
@_grace_option
@click.argument("name", callback=check_utf8)
@click.argument("value", callback=check_utf8)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[[--] COMMAND [ARGUMENT]...]")
def elect(
    connection: Connection,
    *,
    wait_s: float | None,
    ttl_s: float | None,
    grace_s: float | None,
    name: str,
    value: str,
    command: tuple[str, ...],
) -> None:
    """Wait to become the leader of the election NAME, and publish VALUE while leading.

    \b
    lock-manager elect scheduler 10.0.0.5:80 -- ./scheduler   # on every machine
    lock-manager leader scheduler                             # prints the leader's VALUE

    With COMMAND, run it as `lock-manager run` does, and resign when it exits. Without COMMAND,
    print a line when elected, and lead until Ctrl-C or SIGTERM.

    The exit code is 70 if the leadership was lost, 75 after --wait, and 69 if no node is available.
    """  # noqa: D301 - click needs the backspace character

    async def lead(held: HeldLock, runner: subprocesses.CommandRunner) -> int:
        if command:
            job = JobOptions(command=command, grace_s=_choose_grace(grace_s))
            return await held.run_job(runner, job)
        token = held.handle.fencing_token
        terminal.echo(f"elected leader of {terminal.escape(name)} with fencing token {token}")
        await held.revoked.wait()  # A signal or an expired lease cancels this wait.
        raise LeaseLost(name)

    lock = LockOptions(name=name, wait_s=wait_s, ttl_s=_choose_ttl(ttl_s, grace_s), value=value)
    hold_and_exit(connection, lock, lead)
