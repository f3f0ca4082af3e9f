"""The `lock-manager` command."""

from __future__ import annotations

import math
import os
import secrets
import socket
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import click

from lock_manager.client import (
    LeaseLost,
    LockClient,
    LockError,
    LockHeld,
    LockTimeout,
    Refused,
    Unavailable,
)
from lock_manager.vendor.nodekit.cli import commands as command
from lock_manager.vendor.nodekit.cli import dev_cluster, subprocesses, terminal
from lock_manager.vendor.nodekit.client import admin_client

LOST = 70
A_DAY_S = 86_400


def _plan(port: int, count: int, folder: Path) -> list[dev_cluster.NodeSpec]:
    """Return the specs of a local development cluster whose HTTP ports start at `port`."""
    http = [f"{dev_cluster.HOST}:{port + place}" for place in range(count)]
    raft = [f"{dev_cluster.HOST}:{port + 50 + place}" for place in range(count)]
    return [
        dev_cluster.NodeSpec(
            f"node{place + 1}",
            (port + place, port + 50 + place),
            (
                f"--id=node{place + 1}",
                f"--raft_addr={raft[place]}",
                f"--http_addr={http[place]}",
                f"--peers={','.join(raft)}",
                f"--peer_http_addrs={','.join(http)}",
                f"--data_dir={folder / f'node{place + 1}'}",
            ),
        )
        for place in range(count)
    ]


main = command.create_program(
    dev_cluster.ClusterSpec(
        package="lock_manager",
        plan=_plan,
        example_command='lock-manager run hello -- echo "running with the lock held"',
    ),
    "A fault-tolerant lock service.",
)


def _seconds(_: click.Context, __: click.Parameter, value: float | None) -> float | None:
    if value is not None and not math.isfinite(value):
        raise click.BadParameter(f"{value} is not a finite number of seconds")
    return value


def _text(_: click.Context, __: click.Parameter, value: str) -> str:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise click.BadParameter("must be valid UTF-8") from None
    return value


@main.command(
    cls=command.WrapperCommand,
    short_help="Run a command while holding a lock.",
)
@command.url_option(main)
@command.auth_options(main)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0, A_DAY_S),
    callback=_seconds,
    help="Seconds to wait for the lock. With 0, fail if it is held. Default: one day, "
    "provided that a node responds within 30 s.",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=click.FloatRange(0.5),
    default=10.0,
    show_default=True,
    callback=_seconds,
    help="Duration of the lease in seconds. If this machine dies, the lock is freed after "
    "this time.",
)
@click.option("--shared", is_flag=True, help="Acquire a shared lock instead of an exclusive one.")
@click.argument("name", callback=_text)
@click.argument(
    "words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]..."
)
def run(
    url: tuple[str, ...],
    token: str | None,
    wait_s: float | None,
    ttl_s: float,
    shared: bool,
    name: str,
    words: tuple[str, ...],
) -> None:
    """Wait for the lock NAME, run COMMAND while holding it, and exit with its exit code.

    \b
    lock-manager run nightly-backup --wait 0 -- ./backup.sh   # in the crontab of every machine

    If the lock is lost (this machine was cut off for longer than --ttl), COMMAND and all that it
    has started are ended. It finds LOCK_NAME and LOCK_FENCING_TOKEN in its environment.

    Exit codes of ours: 75 somebody else has the lock, 70 it was lost, 69 no node answers, 126 and
    127 as in shells."""

    async def hold(commands: subprocesses.CommandRunner) -> int:
        kind = "shared" if shared else "exclusive"
        me = f"{socket.gethostname()[:100]}:{os.getpid()}:{secrets.token_hex(4)}"
        client = LockClient(url, client_id=me, token=token, ssl=command.tls_context())
        async with client, AsyncExitStack() as stack:
            lock = partial(client.lock, name, lock_type=kind, ttl_ms=round(ttl_s * 1000))
            # By default, try once without waiting. Otherwise a wrong URL would be retried all day.
            try:
                held = await stack.enter_async_context(lock(wait_ms=round((wait_s or 0) * 1000)))
            except LockHeld:
                if wait_s is not None:
                    raise
                held = await stack.enter_async_context(lock(wait_ms=A_DAY_S * 1000))
            fence = str(held.fencing_token)
            return await commands.run(words, {"LOCK_NAME": name, "LOCK_FENCING_TOKEN": fence})

    try:
        code = subprocesses.run(hold)
    except LockHeld as e:
        holders = ", ".join(str(holder.get("client_id")) for holder in e.holders)
        command.fail(f"{name} is held by {holders}", command.EXIT_TEMPFAIL)
    except LockTimeout:
        command.fail(
            f"timed out after {wait_s or A_DAY_S:g} s waiting for {name}", command.EXIT_TEMPFAIL
        )
    except LeaseLost:
        command.fail(f"{name} was lost before the command finished", LOST)
    except Unavailable as e:
        command.fail(f"cannot acquire {name}: {e}", command.EXIT_UNAVAILABLE)
    except Refused as e:
        why = "; ".join([str(e), *getattr(e, "__notes__", ())])
        command.fail(f"cannot acquire {name!r}: {why}", 1)
    except LockError as e:
        command.fail(f"cannot acquire {name}: {e}", 1)
    sys.exit(code)


@main.command(short_help="List the locks with their holders and waiters.")
@command.url_option(main)
@command.auth_options(main)
@command.as_json
def locks(url: tuple[str, ...], token: str | None, as_json: bool) -> None:
    """List the locks in use, with their holders and the number of waiters."""
    found = command.run_or_exit(admin_client.list_all(url, "locks", token, command.tls_context()))
    if not as_json:
        for lock in found:
            lock["holders"] = ", ".join(each["client_id"] for each in lock["holders"])
            lock["waiters"] = len(lock["waiters"])
    terminal.print_table(("lock_name", "holders", "waiters"), found, always_json=as_json)
