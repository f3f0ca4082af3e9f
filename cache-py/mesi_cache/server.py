"""The standalone server, which runs one node until it receives SIGTERM or Ctrl-C.

The node shuts down within five seconds. A startup error prints one line to stderr and exits with
status 2. `Member.start` has the order of a start, which embedded nodes share.
"""

import asyncio
import logging
import sys
from collections.abc import Sequence
from contextlib import closing

from mesi_cache import config
from mesi_cache.api.member import Member, open_member
from mesi_cache.node.lifecycle.resources import MemberResources
from mesi_cache.storage.database.sqlite_file import SqliteFile
from mesi_cache.vendor.nodekit.observability import logs
from mesi_cache.vendor.nodekit.observability.health_log import HealthLog
from mesi_cache.vendor.nodekit.system import process

log = logging.getLogger(__name__)

LINGER_S = 0.3  # Long enough for busy clients to notice that the node is stopping.


def main(argv: Sequence[str]) -> int:
    """Run a node. Return 0 after a shutdown, 1 after a fatal error, or 2 if startup failed."""
    return process.run_main(lambda: run(argv))


def run(argv: Sequence[str]) -> int:
    """Parse `argv`, open the node's resources and serve. Return the exit status."""
    node_config = config.read(argv)
    process.accept_reload_signal(node_config)
    logs.configure(
        node_config.node_id, node_config.log_format, node_config.log_level, service="mesi-cache"
    )
    config.warn(node_config)
    max_connections = process.raise_descriptor_limit()
    SqliteFile.is_exclusive = sys.platform != "win32"  # Windows lacks that VFS.
    resources = open_member(node_config)
    try:
        with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
            return runner.run(serve(resources, max_connections))
    finally:
        resources.close()


async def serve(resources: MemberResources, max_connections: int) -> int:
    """Serve until a stop is requested or a fatal error occurs. Return the exit status."""
    stop, halted = process.create_stop_event(), asyncio.Event()

    def halt() -> None:
        halted.set()
        stop.set()

    member = Member(resources, halt, max_connections=max_connections)
    if (node := await member.start(stop)) is not None:
        process.tune_garbage_collector()
        with closing(HealthLog(node.not_ready_reason, node.warnings, node.is_expected)):
            await stop.wait()
        if node.has_refused:
            return 2
    if halted.is_set():
        log.error("halted after a fatal error", extra={"event": "halted"})
        return 1
    log.info("stopping", extra={"event": "stopping"})
    await member.stop(LINGER_S)
    log.info("stopped", extra={"event": "stopped"})
    return 0
