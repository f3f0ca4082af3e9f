"""Complete queue nodes that run in virtual time, with only sockets and clocks simulated.

Unlike the core simulations, these use the real router, forwarding, dead letter moves, pipelined
batches and log files. Scripted tests use them. `servers.py` also runs the real server, peer links
and ring changes, but is slower.

A link behaves like a TCP connection: it preserves order, and frames in transit are lost when it
breaks. A disk keeps everything that was written if its process dies, and only what was synced if
the power fails.
"""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
import pytest

from message_queue import config as configuration
from message_queue.metrics import Metrics
from message_queue.node import node as node_module
from message_queue.node.node import AnyMessage, QueueNode
from message_queue.node.ring import membership
from message_queue.node.ring.bootstrap import identity, initial_assignment
from message_queue.storage import log as log_module
from message_queue.storage import segments
from message_queue.storage import store as store_module
from message_queue.storage.data_dir import Identity, open_data_dir
from message_queue.transport.peers import Hello
from message_queue.vendor.nodekit.system.data_dir import DataDir
from queue_support.isolated_node import open_node
from queue_support.sim.node_invariants import check_nodes
from testkit.sim.coverage import Coverage
from testkit.sim.virtual_loop import Process, VirtualLoop, current_process
from testkit.sim.work import uncounted

INITIAL_NODES: Final = 3
WALL_MS: Final = 1_700_000_000_000
CONNECT_DELAY_S: Final = (0.01, 0.2)
CHECK_INTERVAL: Final = 40
"""The number of event loop iterations between checks of the invariants."""
_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[list[AnyMessage]] = msgspec.msgpack.Decoder(list[AnyMessage])


class SimTransport:
    """A simulated `PeerTransport` for one incarnation of a node."""

    def __init__(self, cluster: SimCluster, machine: Machine, peers: Iterable[int]) -> None:
        self._cluster = cluster
        self._machine = machine
        self.peers = set(peers)
        """The positions that this node connects to and accepts."""
        self.up: dict[int, int] = {}
        """The connection number of each established outgoing link, by position."""

    @property
    def connected(self) -> frozenset[int]:
        return frozenset(self.up)

    def can_postpone(self, _position: int) -> bool:
        return True

    def is_restarting(self, _position: int) -> bool:
        return False

    def describe_rejection(self) -> None:
        """Return None, because these links have no handshake."""

    def update_metrics(self, _: Metrics) -> None:
        """Do nothing, because frames are not counted."""

    def send(self, position: int, message: AnyMessage) -> bool:
        if position not in self.up:
            return False
        self._cluster.send_frame(self._machine, position, [message])
        return True

    def send_all(self, messages: Sequence[tuple[int, AnyMessage]]) -> None:
        frames: dict[int, list[AnyMessage]] = {}
        for position, message in messages:
            if position in self.up:
                frames.setdefault(position, []).append(message)
        for position, frame in frames.items():
            self._cluster.send_frame(self._machine, position, frame)


class Machine:
    """A simulated computer, whose disk outlives its processes."""

    def __init__(self, cluster: SimCluster, index: int, directory: Path) -> None:
        self.cluster = cluster
        self.index = index
        self.addr = f"127.0.0.1:{1 + index}"
        self.directory = directory
        self.process: Process | None = None
        self.node: QueueNode | None = None
        self.position = index
        self.links: SimTransport
        self._data_dir: DataDir[Identity] | None = None

    def start(self) -> None:
        if self.process is not None:
            return
        rng = self.cluster.rng
        self.process = self.cluster.loop.process(
            f"n{self.index}", drift=rng.uniform(-0.002, 0.002), offset_ms=rng.randrange(1 << 40)
        )
        self.process.spawn(self._boot(self.process))

    async def _boot(self, process: Process) -> None:
        """Start a node in the same way as `server.py`."""
        peers = ",".join(f"127.0.0.1:{1 + n}" for n in range(self.cluster.initial_nodes))
        argv = [
            f"--id=n{self.index}",
            f"--addr={self.addr}",
            f"--peers={peers}",
            f"--dataDir={self.directory}",
            "--segment_bytes=300000",
            "--memory_bytes=1000000",
        ]
        config = configuration.parse(argv, {})
        assignment = initial_assignment(config)
        assert assignment is not None
        self._data_dir = open_data_dir(config.data_dir, identity(config, assignment))
        node = await open_node(config, assignment, self._data_dir)
        self.links = SimTransport(self.cluster, self, node.membership.urls())
        node.attach(self.links)  # type: ignore[arg-type]  # It has the methods that a node uses.
        node.start()
        self.node = node
        node.halted.add_done_callback(
            lambda reason: self.cluster.on_halted(
                process, reason.result() if not reason.cancelled() else ""
            )
        )
        self.cluster.connect_all(self)
        await self.cluster.serve(self)

    def hello(self) -> Hello:
        assert self.node is not None
        return Hello(self.position, f"n{self.index}", self.addr, "sim", self.node.incarnation)

    def erase(self) -> None:
        """Kill the node and erase its disk."""
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def kill(self, *, power: bool = False) -> None:
        if self.process is None:
            return
        self.process.kill()
        self.process = self.node = None
        if self._data_dir is not None:
            self._data_dir.close()
            self._data_dir = None
        self.cluster.on_machine_stopped(self)
        if power:
            self.cluster.disks.lose_unsynced_data(self.directory, self.cluster.rng)

    async def stop(self) -> None:
        """Shut the node down gracefully, as on SIGTERM."""
        process, node = self.process, self.node
        if process is None or node is None:
            return
        task = process.spawn(node.stop())
        while self.process is process and not task.done():
            await self.cluster.sleep(0.02)
        if self.process is process:
            assert task.exception() is None
            self.kill()

    def run(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function in the machine's process, if it is running."""
        if self.process is not None:
            self.process.call(function, *arguments)


class Disks:
    """The synced size of every file, which determines what survives a power failure."""

    def __init__(self) -> None:
        self._synced: dict[int, int] = {}

    def sync(self, descriptor: int) -> None:
        stat = os.fstat(descriptor)
        self._synced[stat.st_ino] = stat.st_size

    def lose_unsynced_data(self, directory: Path, rng: Random) -> None:
        """Truncate each segment to a random size that keeps at least its synced bytes."""
        for path in sorted((directory / "log").glob("segment-*.log")):
            stat = path.stat()
            synced_size = min(self._synced.get(stat.st_ino, 0), stat.st_size)
            if synced_size < stat.st_size:
                os.truncate(path, rng.randint(synced_size, stat.st_size))


class SimCluster:
    """Simulated machines, the links between them, and the faults that affect both."""

    def __init__(
        self,
        loop: VirtualLoop,
        rng: Random,
        root: Path,
        initial_nodes: int = INITIAL_NODES,
    ) -> None:
        self.loop = loop
        self.initial_nodes = initial_nodes
        self.rng = rng
        self.coverage = Coverage()
        self.disks = Disks()
        self.machines = [Machine(self, n, root / f"data{n}") for n in range(initial_nodes)]
        self._connections = 0
        self._arrived_s: dict[tuple[int, int], float] = {}
        self._stalled: dict[tuple[int, int], list[tuple[int, int, int, bytes]]] = {}
        """Frames on stalled links, by machine pair. They are delivered when the link heals.

        Each frame is stored as (connection number, target position, incarnation, data).
        """
        loop.after_iteration = self.check_invariants

    async def serve(self, machine: Machine) -> None:
        """Start serving clients. The base class does nothing, as tests call the node directly."""

    async def sleep(self, seconds: float) -> None:
        timer_fired = self.loop.create_future()
        self.loop.call_later(seconds, timer_fired.set_result, None)
        await timer_fired

    def machine_at(self, position: int) -> Machine | None:
        """Return the running machine at a position, or None."""
        for machine in self.machines:
            if machine.node is not None and machine.position == position:
                return machine
        return None

    # Links

    def connect_all(self, machine: Machine) -> None:
        """Connect a machine that has just started with all of its peers."""
        for position in machine.links.peers:
            self.connect_soon(machine, position)
        for peer in self.machines:
            if peer is not machine and peer.node is not None:
                self.connect_soon(peer, machine.position)

    def connect_soon(self, source: Machine, position: int) -> None:
        self.loop.call_later(
            self.rng.uniform(*CONNECT_DELAY_S), self._connect, source, source.process, position
        )

    def _connect(self, source: Machine, process: Process | None, position: int) -> None:
        if source.node is None or source.process is not process:
            return
        target = self.machine_at(position)
        if position not in source.links.peers or position in source.links.up or target is None:
            return
        assert target.node is not None
        assert target.process is not None
        key = source.index, target.index
        if key in self._stalled or target.process.paused:
            self.connect_soon(source, position)
            return
        self._connections += 1
        source.links.up[position] = self._connections
        source.run(source.node.on_up, target.hello())
        target.run(target.node.on_responses_lost, source.position)

    def _break(self, source: Machine, position: int) -> None:
        """Break the link from `source` to a position, losing its frames, and reconnect later."""
        if source.node is not None and source.links.up.pop(position, None) is not None:
            source.run(source.node.on_down, position)
            if (target := self.machine_at(position)) and (
                source.index,
                target.index,
            ) not in self._stalled:
                target.run(target.node.on_responses_lost, source.position)
            self.connect_soon(source, position)

    def on_machine_stopped(self, stopped: Machine) -> None:
        """Break the links to a machine that has stopped."""
        for peer in self.machines:
            if peer is not stopped:
                self.loop.call_later(
                    self.rng.uniform(0.0001, 0.002), self._break, peer, stopped.position
                )

    def send_frame(self, source: Machine, position: int, frame: list[AnyMessage]) -> None:
        target = self.machine_at(position)
        if target is None:
            return
        key = source.index, target.index
        assert source.node is not None
        in_transit = (
            source.links.up[position],
            position,
            source.node.incarnation,
            _encoder.encode(frame),
        )
        # A stall takes effect on arrival, so that this frame cannot overtake those in transit.
        is_slow = self.rng.random() < 0.02
        delay_s = self.rng.uniform(0.0001, 0.05 if is_slow else 0.002)
        # Timers with the same time fire in any order, so keep arrival times distinct.
        at_s = max(self.loop.time() + delay_s, self._arrived_s.get(key, 0.0) + 1e-6)
        self._arrived_s[key] = at_s
        self.loop.call_at(at_s, self._arrive, key, source.position, in_transit)

    def _arrive(
        self, key: tuple[int, int], sender: int, in_transit: tuple[int, int, int, bytes]
    ) -> None:
        source, target = (self.machines[n] for n in key)
        connection, position, incarnation, data = in_transit
        if key in self._stalled:
            self._stalled[key].append(in_transit)
            return
        # Frames from a killed process still arrive. Those on a broken link are lost.
        if source.node is not None and source.links.up.get(position) != connection:
            return
        if target.node is not None and target.position == position:
            target.run(target.node.on_batch, sender, incarnation, _decoder.decode(data))

    # Faults

    def stall(self, a: Machine, b: Machine) -> None:
        """Stall the link from `a` to `b` without notifying either side."""
        self._stalled.setdefault((a.index, b.index), [])

    def blackhole(self, machine: Machine) -> None:
        """Stall all links to and from a machine."""
        for peer in self.machines:
            if peer is not machine:
                self.stall(machine, peer)
                self.stall(peer, machine)

    def heal(self) -> None:
        """Restore all links and deliver the stalled frames."""
        stalled, self._stalled = self._stalled, {}
        for key, frames in stalled.items():
            sender = self.machines[key[0]].position
            for in_transit in frames:
                self._arrive(key, sender, in_transit)

    def power_cut(self) -> None:
        """Cut the power of all machines at once."""
        for machine in self.machines:
            machine.kill(power=True)

    def on_halted(self, process: Process, reason: str) -> None:
        if process.alive:
            raise AssertionError(f"{process.name} halted: {reason}")

    # Invariants

    def check_invariants(self) -> None:
        if self.loop.iterations % CHECK_INTERVAL:
            return
        running = [
            (machine.node, machine.process.now_ms())
            for machine in self.machines
            if machine.node is not None and machine.process
        ]
        with uncounted():
            check_nodes(running, is_thorough=self.loop.iterations % (5 * CHECK_INTERVAL) == 0)


class _SimExecutor(Executor):
    """An executor that runs a call immediately and reports its result after a random delay."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        process = current_process()
        assert process is not None
        future: Future[Any] = Future()
        result = function(*args, **kwargs)
        process.later(_thread_delay_s(), future.set_result, result)
        return future


_rng = Random(0)


def _thread_delay_s() -> float:
    return _rng.uniform(0.0002, 0.01)


@contextmanager
def simulated_environment(loop: VirtualLoop, disks: Disks, rng: Random) -> Iterator[None]:
    """Patch the nodes' clocks, syncs and threads to use the simulation."""

    def clock_ms() -> int:
        process = current_process()
        return process.now_ms() if process is not None else int(loop.time() * 1000)

    def wall_ms() -> int:
        return WALL_MS + int(loop.time() * 1000)

    def stopwatch_s() -> float:
        # Make some syncs look slow, so that the log also uses its writer thread.
        nonlocal elapsed_s
        elapsed_s += rng.choice((0.0001, 0.0001, 0.003))
        return elapsed_s

    elapsed_s = 0.0
    _rng.seed(rng.random())
    with pytest.MonkeyPatch.context() as patch:
        for module in (node_module, membership, store_module):
            patch.setattr(module, "monotonic_ms", clock_ms)
        for module in (node_module, store_module):
            patch.setattr(module, "wall_ms", wall_ms)
        patch.setattr(segments, "sync_data", disks.sync)
        patch.setattr(log_module, "ThreadPoolExecutor", _SimExecutor)
        patch.setattr(log_module, "perf_counter", stopwatch_s)
        yield
