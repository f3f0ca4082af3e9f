"""An earlier release of a service, with that release's nodes and its client.

Its packages have the same names as the current ones, so its driver runs in a process of its own.
"""

import asyncio
import multiprocessing
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from unittest import mock

from testkit.bench.load import Driver, Sample, Target
from testkit.bench.processes import STOP_TIMEOUT_S, serve_turns
from testkit.bench.servers import SERVICES_VARIABLE, Testbed
from testkit.releases import release_directory, released_file
from testkit.sim.loading import IMPORT_ROOTS


@dataclass(frozen=True, slots=True)
class Released:
    """A driver that runs `driver`, which must be picklable, on the release `version`."""

    version: str
    driver: Driver

    @asynccontextmanager
    async def __call__(self, testbed: Testbed) -> AsyncIterator[Target]:
        """Start the process, and wait until its cluster is ready."""
        for import_root in IMPORT_ROOTS:
            released_file(self.version, import_root)
        context = multiprocessing.get_context("spawn")
        pipe, child_pipe = context.Pipe()
        process = context.Process(target=_main, args=(child_pipe, self.driver, testbed))
        with mock.patch.dict(os.environ, {SERVICES_VARIABLE: str(release_directory(self.version))}):
            process.start()
        child_pipe.close()  # A crash of the process now raises EOFError here.

        async def run_turn(callers: int, seconds: float) -> list[Sample]:
            pipe.send((callers, seconds))
            return [await asyncio.to_thread(pipe.recv)]

        try:
            await asyncio.to_thread(pipe.recv)
            yield Target(None, run_turn, runs_callers=True)
        finally:
            pipe.close()
            process.join(STOP_TIMEOUT_S)
            process.kill()


def _main(pipe: Connection, driver: Driver, testbed: Testbed) -> None:
    async def serve() -> None:
        async with driver(testbed) as target:
            pipe.send(None)
            await serve_turns(pipe, target)

    asyncio.run(serve())
