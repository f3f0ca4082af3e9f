"""The subcommands that run a command while they hold a lock."""

from __future__ import annotations

import math
import os
import secrets
import socket
import sys
from contextlib import AsyncExitStack
from functools import partial

import click

from lock_manager.cli.program import check_utf8, main
from lock_manager.client import (
    LeaseLost,
    LockClient,
    LockError,
    LockHeld,
    LockTimeout,
    Refused,
    Unavailable,
)
from lock_manager.vendor.nodekit.cli import commands, subprocesses

EXIT_LOCK_LOST = 70
MAX_WAIT_S = 86_400


def _check_finite(_: click.Context, __: click.Parameter, value: float | None) -> float | None:
    if value is not None and not math.isfinite(value):
        raise click.BadParameter(f"{value} is not a finite number of seconds")
    return value


@click.command(
    cls=commands.WrapperCommand,
    short_help="Run a command while holding a lock.",
)
@commands.url_option(main)
@commands.auth_options(main)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0, MAX_WAIT_S),
    callback=_check_finite,
    help="Seconds to wait for the lock. With 0, fail if it is held. Default: one day, "
    "provided that a node responds within 30 s.",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=click.FloatRange(0.5),
    default=10.0,
    show_default=True,
    callback=_check_finite,
    help="Duration of the lease in seconds. If this machine dies, the lock is freed after "
    "this time.",
)
@click.option("--shared", is_flag=True, help="Acquire a shared lock instead of an exclusive one.")
@click.argument("name", callback=check_utf8)
@click.argument(
    "command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def run(
    url: tuple[str, ...],
    token: str | None,
    wait_s: float | None,
    ttl_s: float,
    shared: bool,
    name: str,
    command: tuple[str, ...],
) -> None:
    """Wait for the lock NAME, run COMMAND while holding it, and exit with its exit code.

    \b
    lock-manager run nightly-backup --wait 0 -- ./backup.sh   # in the crontab of every machine

    Put options before COMMAND. All arguments after COMMAND are passed to it unchanged. COMMAND
    receives LOCK_NAME and LOCK_FENCING_TOKEN in its environment.

    If the lock is lost, for example because this machine was disconnected for longer than --ttl,
    COMMAND and its child processes are terminated.

    Other exit codes: 75 if the lock is held by another client, 70 if it was lost, 69 if no node is
    available, and 126 or 127 if COMMAND cannot be run or found.
    """  # noqa: D301 - click needs the backspace character

    async def run_with_lock(runner: subprocesses.CommandRunner) -> int:
        lock_type = "shared" if shared else "exclusive"
        client_id = f"{socket.gethostname()[:100]}:{os.getpid()}:{secrets.token_hex(4)}"
        client = LockClient(url, client_id=client_id, token=token, ssl=commands.tls_context())
        async with client, AsyncExitStack() as stack:
            lock_context = partial(
                client.lock, name, lock_type=lock_type, ttl_ms=round(ttl_s * 1000)
            )
            # Without --wait, first try once without waiting. An unreachable URL then fails quickly
            # instead of being retried for a whole day.
            try:
                lock_handle = await stack.enter_async_context(
                    lock_context(wait_ms=round((wait_s or 0) * 1000))
                )
            except LockHeld:
                if wait_s is not None:
                    raise
                lock_handle = await stack.enter_async_context(
                    lock_context(wait_ms=MAX_WAIT_S * 1000)
                )
            fencing_token = str(lock_handle.fencing_token)
            return await runner.run(
                command, {"LOCK_NAME": name, "LOCK_FENCING_TOKEN": fencing_token}
            )

    try:
        exit_code = subprocesses.run(run_with_lock)
    except LockHeld as error:
        holders = ", ".join(str(holder.get("client_id")) for holder in error.holders)
        commands.fail(f"{name} is held by {holders}", commands.EXIT_TEMPFAIL)
    except LockTimeout:
        commands.fail(
            f"timed out after {wait_s or MAX_WAIT_S:g} s waiting for {name}", commands.EXIT_TEMPFAIL
        )
    except LeaseLost:
        commands.fail(f"{name} was lost before the command finished", EXIT_LOCK_LOST)
    except Unavailable as error:
        commands.fail(f"cannot acquire {name}: {error}", commands.EXIT_UNAVAILABLE)
    except Refused as error:
        reason = "; ".join([str(error), *getattr(error, "__notes__", ())])
        commands.fail(f"cannot acquire {name!r}: {reason}", 1)
    except LockError as error:
        commands.fail(f"cannot acquire {name}: {error}", 1)
    sys.exit(exit_code)
