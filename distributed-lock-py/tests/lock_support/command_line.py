"""Helpers that run the `lock-manager` command as a real process."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from lock_support.cluster import DEADLINE_S, MAIN

COMMAND = (sys.executable, "-m", "lock_manager")


class Result(NamedTuple):
    """The outcome of a command that has exited."""

    code: int | None
    stdout: str
    stderr: str


@asynccontextmanager
async def started(
    urls: Sequence[str], *arguments: object, env: Mapping[str, str] | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start the command with pipes for its output, and kill it when the block ends."""
    variables = {"PYTHONPATH": str(MAIN.parent), "LOCK_MANAGER_URL": ",".join(urls), **(env or {})}
    process = await asyncio.create_subprocess_exec(
        *COMMAND,
        *map(str, arguments),
        env=os.environ | variables,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await finish(process)


async def finish(process: asyncio.subprocess.Process) -> Result:
    """Wait until a process has exited, and return its exit code and its remaining output."""
    stdout, stderr = await asyncio.wait_for(process.communicate(), 2 * DEADLINE_S)
    return Result(process.returncode, stdout.decode().replace("\r\n", "\n"), stderr.decode())


async def read_line(process: asyncio.subprocess.Process) -> str:
    """Return the next line of a process's standard output, without the line break."""
    assert process.stdout is not None
    return (await asyncio.wait_for(process.stdout.readline(), DEADLINE_S)).decode().rstrip("\r\n")


async def lock_manager(
    urls: Sequence[str], *arguments: object, env: Mapping[str, str] | None = None
) -> Result:
    """Run the command to completion against the nodes at `urls`."""
    async with started(urls, *arguments, env=env) as process:
        return await finish(process)
