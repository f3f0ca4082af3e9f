"""The CPU time and the memory that one call costs the node and the client."""

import asyncio
import socket
import statistics
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from testkit.bench.servers import read_cpu_s
from testkit.bench.wide.session import Session
from testkit.cluster import Cluster

type Call = Callable[[], Awaitable[object]]

# A node runs this before it starts. It traces its memory from a connection to the socket `tracer`
# until that connection sends a byte, and then responds with the peak.
TRACER: Final = """
import socket, threading, tracemalloc
def serve(listener=socket.create_server("tracer", family=socket.AF_UNIX)):
    while True:
        with listener.accept()[0] as connection:
            tracemalloc.start()
            connection.send(b".")
            connection.recv(1)
            peak = tracemalloc.get_traced_memory()[1]
            tracemalloc.stop()
            connection.send(b"%d" % peak)
threading.Thread(target=serve, daemon=True).start()
"""
POLL_S: Final = 0.001
MAX_POLLS: Final = 500
IDLE_POLL_CPU_S: Final = 20e-6  # A node that uses less between two polls has finished its work.
IDLE_SAMPLE_S: Final = 0.2
IDLE_SAMPLES: Final = 5  # The node may still be starting or writing during the first ones.


class Usage(NamedTuple):
    """An amount of CPU time in seconds, or of memory in bytes."""

    node: float
    client: float


async def wait_until_idle(cluster: Cluster) -> float:
    """Wait for the work that a node does after its response, and return its CPU clock."""
    cpu_s = read_cpu_s(cluster)
    for _ in range(MAX_POLLS):
        await asyncio.sleep(POLL_S)
        previous_s, cpu_s = cpu_s, read_cpu_s(cluster)
        if cpu_s - previous_s < IDLE_POLL_CPU_S and not _is_runnable(cluster):
            break
    return cpu_s


def _is_runnable(cluster: Cluster) -> bool:
    """Return whether the node's event loop runs or waits for a core. Its clock lags meanwhile."""
    with open(f"/proc/{cluster.nodes[0].pid}/stat") as file:
        return file.read().rpartition(") ")[2].startswith("R")


async def measure_idle_share(session: Session) -> float:
    """Return the share of a core that a node uses without any request."""
    cluster, shares = session.cluster, []
    for _ in range(IDLE_SAMPLES):
        start_cpu_s, start_s = read_cpu_s(cluster), time.monotonic()
        await asyncio.sleep(IDLE_SAMPLE_S)
        shares.append((read_cpu_s(cluster) - start_cpu_s) / (time.monotonic() - start_s))
    return statistics.median(shares)


async def measure_cpu(session: Session, call: Call, idle_share: float) -> Usage:
    """Return the CPU time of a call, without what the node would have used anyway."""
    node_s = await wait_until_idle(session.cluster)
    start_s, command_s, client_s = time.monotonic(), session.command_cpu_s, time.process_time()
    await call()
    client_s = session.command_cpu_s - command_s or time.process_time() - client_s
    node_s = await wait_until_idle(session.cluster) - node_s
    return Usage(max(node_s - idle_share * (time.monotonic() - start_s), 0), client_s)


async def measure_memory(session: Session, call: Call) -> Usage:
    """Return the peak of the memory that Python allocates during a call.

    The resident memory would not show it, because the allocator reuses what earlier calls freed.
    """
    await wait_until_idle(session.cluster)
    with socket.socket(socket.AF_UNIX) as tracer:
        tracer.connect(str(session.cluster.root / "tracer"))
        tracer.recv(1)
        session.traces_commands, session.command_peak_bytes = True, 0
        tracemalloc.start()
        try:
            await call()
            client_bytes = session.command_peak_bytes or tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
            session.traces_commands = False
            await wait_until_idle(session.cluster)
            tracer.send(b".")
            node_bytes = int(tracer.recv(32))
    return Usage(node_bytes, client_bytes)
