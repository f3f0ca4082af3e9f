"""Run one node as a program: serve until SIGTERM or Ctrl-C, stop within five seconds, exit code 0.

Exit code 2 and one line on stderr for everything that is wrong before the node serves.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from mesi_cache import config as configuration
from mesi_cache.node.member import Member, Opened, open_member
from mesi_cache.vendor.nodekit.observability import logs
from mesi_cache.vendor.nodekit.system import process

log = logging.getLogger(__name__)


def main(argv: Sequence[str]) -> int:
    """Returns the exit code: 0 stopped when asked, 1 halted by a fault, 2 could not start."""
    return process.run_main(lambda: run(argv))


def run(argv: Sequence[str]) -> int:
    config = configuration.read(argv)
    config.check_tokens("--addr", config.addr)
    logs.configure(config.node_id, config.log_format, config.log_level)
    configuration.warn(config)
    most_connections = process.raise_descriptor_limit()
    opened = open_member(config)
    try:
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            return runner.run(serve(opened, most_connections))
    finally:
        opened.close()


async def serve(opened: Opened, most_connections: int) -> int:
    stop, halted = process.stop_requested(), asyncio.Event()

    def halt() -> None:
        halted.set()
        stop.set()

    member = await Member.start(opened, halt, most_connections=most_connections, offloads=True)
    process.tune_garbage_collector()
    await stop.wait()
    if halted.is_set():
        log.error("stopped: a promise could not be kept")
        return 1
    log.info("stopping")
    await member.stop()
    log.info("stopped")
    return 0
