"""A simulated cluster: its nodes, their disks and clocks, and the network between them.

A node is any object that implements the `Node` protocol. It interacts with the world only
through its `Host`. The world delivers no events to a crashed node, defers events for a paused node,
and lets the harness check its invariants after each event.
"""

from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, Protocol

from testkit.history import History
from testkit.sim import tasks
from testkit.sim.clock import Clock, Timer
from testkit.sim.coverage import Coverage
from testkit.sim.disk import Disk, DiskSettings
from testkit.sim.network import LinkSettings, Network
from testkit.sim.trace import Trace

WALL_CLOCK_START_MS = 1_700_000_000_000  # An arbitrary but realistic Unix time.


class Node(Protocol):
    """The interface of a simulated node.

    A node may also define these optional methods:

    * `on_peer_disconnected(peer)` is called when the connection to a peer is reset.
    * `on_sync_failed(token)` is called when a sync fails. It must call `host.halt()`.
    * `on_stop()` is called on a graceful shutdown.
    """

    def start(self, disk: Disk) -> None:
        """Recover from the contents of `disk`, which is empty on the first start."""

    def on_message(self, source: str, message: Any) -> None:
        """Handle a message from a peer."""

    def on_timer(self, name: str) -> None:
        """Handle the expiry of a timer that was set with `host.set_timer()`."""

    def on_sync_done(self, token: Any) -> None:
        """Handle a completed sync. All writes before `disk.sync(token)` are now durable."""


class Host:
    """A node's interface to the simulated world.

    An *incarnation* is one run of a node, from a start to the next crash or stop. Each incarnation
    gets a new `Host`.
    """

    __slots__ = (
        "_clock_offset_us",
        "_rate_ppm",
        "_timers",
        "_world",
        "alive",
        "disk",
        "name",
        "peers",
        "rng",
    )

    def __init__(self, world: World[Any], name: str, incarnation: int) -> None:
        self._world = world
        self.name = name
        self.peers = tuple(peer for peer in world.names if peer != name)
        self.disk = world.disks[name]
        self.rng = Random(f"{world.seed}/{name}/{incarnation}")
        self.alive = True
        self._timers: dict[str, Timer] = {}
        drift = world.drift_ppm
        # The clock rate in parts per million, where 1,000,000 means no drift.
        self._rate_ppm = 1_000_000 + (self.rng.randint(-drift, drift) if drift else 0)
        self._clock_offset_us = self.rng.randint(0, 10**12) if drift else 0

    def now_us(self) -> int:
        """Return the node's monotonic clock.

        If clock drift is enabled, the clock starts at a random value and runs at a random rate.
        """
        return self._clock_offset_us + self._world.clock.now_us * self._rate_ppm // 1_000_000

    def now_ms(self) -> int:
        """Return the node's monotonic clock in whole milliseconds."""
        return self.now_us() // 1000

    def wall_ms(self) -> int:
        """Return the node's wall clock, which a `wall_jump` fault moves forward or backward."""
        return (
            WALL_CLOCK_START_MS
            + self._world.clock.now_us // 1000
            + self._world.wall_offset_ms[self.name]
        )

    def send(self, target: str, message: Any) -> None:
        """Send a message to another node. Do nothing if this incarnation has ended."""
        if self.alive:
            world = self._world
            world.trace.add(world.clock.now_us, "send", self.name, "->", target, message)
            world.network.send(self.name, target, message)

    def set_timer(self, name: str, delay_ms: float) -> None:
        """Schedule `on_timer(name)` after `delay_ms` on this node's clock.

        This replaces any pending timer with the same name.
        """
        self.cancel_timer(name)
        if self.alive:
            global_delay_ms = delay_ms * 1_000_000 / self._rate_ppm
            self._timers[name] = self._world.clock.call_later(global_delay_ms, self._fire, name)

    def cancel_timer(self, name: str) -> None:
        """Cancel a timer if it is pending."""
        timer = self._timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    def _fire(self, name: str) -> None:
        self._timers.pop(name, None)
        self._world.timer_due(self, name)

    def cover(self, name: str, count: int = 1) -> None:
        """Count an event in the run's coverage."""
        self._world.coverage.hit(name, count)

    def log(self, *details: Any) -> None:
        """Add a line to the trace."""
        self._world.trace.add(self._world.clock.now_us, "log", self.name, *details)

    def halt(self, reason: str) -> None:
        """Stop the node deliberately, for example after a failed fsync. It may restart later."""
        self._world.halt(self, reason)

    def retire(self) -> None:
        """End this incarnation. Its timers are canceled and it can no longer send messages."""
        self.alive = False
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()


class World[N: Node]:
    """The cluster of one run. A harness can inspect `nodes` and inject its own faults.

    `build` creates the node object for each incarnation, and `check` is called with a node's name
    after each event that the node handles. `Scenario` and `Faults` describe the other settings.
    """

    def __init__(
        self,
        seed: int,
        names: tuple[str, ...],
        build: Callable[[Host], N],
        *,
        check: Callable[[str], None],
        link: LinkSettings | None = None,
        disk: DiskSettings | None = None,
        wire: Callable[[Any], Any] | None = None,
        drift_ppm: int = 0,
        reset_hints: bool = True,
        trace: Trace | None = None,
    ) -> None:
        self.seed = seed
        self.names = names
        self.clock = Clock()
        self.coverage = Coverage()
        self.trace = trace or Trace()
        self.drift_ppm = drift_ppm
        self.rng = Random(f"{seed}/clients")
        self.history = History(clock=lambda: self.clock.now_us)
        self.nodes: dict[str, N] = {}  # Running nodes, including paused ones.
        self.events = 0  # Number of events that the nodes have handled.
        self.wall_offset_ms = dict.fromkeys(names, 0)
        self.network = Network(
            self.clock, Random(f"{seed}/network"), names, self._deliver_message, link, wire
        )
        self.disks = {
            name: Disk(
                self.clock, Random(f"{seed}/disk/{name}"), self._make_sync_callback(name), disk
            )
            for name in names
        }
        self._build = build
        self._check = check
        self._notify_peers_on_crash = reset_hints
        self._hosts: dict[str, Host] = {}
        # For each paused node, its deferred events as (trace label, action) pairs.
        self._paused: dict[str, list[tuple[str, Callable[[N], None]]]] = {}
        self._incarnations = dict.fromkeys(names, 0)

    # Interface for clients

    def node(self, name: str) -> N | None:
        """Return the node object, or None if the node is down."""
        return self.nodes.get(name)

    def submit(self, name: str, action: Callable[[N], None], delay_ms: float = 0.1) -> None:
        """Deliver a client request by calling `action(node)` after `delay_ms`.

        The request is deferred while the node is paused and is lost if the node is down, so the
        client must wait for the reply with a timeout.
        """
        self.clock.call_later(delay_ms, self._dispatch, name, "request", action)

    def promise(self, timeout_ms: float | None = None) -> tasks.Promise:
        """Create a promise for a reply, which resolves to TIMED_OUT after `timeout_ms`."""
        return tasks.promise(self.clock, timeout_ms)

    def sleep_ms(self, delay_ms: float) -> tasks.Promise:
        """Return an awaitable that completes after `delay_ms` of virtual time."""
        return tasks.promise(self.clock, delay_ms)

    def spawn(self, coroutine: Coroutine[tasks.Promise, Any, Any]) -> tasks.Promise:
        """Run a client coroutine on the virtual clock."""
        return tasks.spawn(self.clock, coroutine)

    # Faults

    def is_up(self, name: str) -> bool:
        """Return whether the node's process exists. A paused node counts as up."""
        return name in self.nodes

    def is_paused(self, name: str) -> bool:
        """Return whether the node is paused."""
        return name in self._paused

    def start(self, name: str) -> None:
        """Start a node from the contents of its disk, unless it is already running."""
        if name in self.nodes:
            return
        self._incarnations[name] += 1
        host = Host(self, name, self._incarnations[name])
        self._trace_fault("start", name, self._incarnations[name])
        self._hosts[name] = host
        node = self._build(host)
        if not host.alive:  # The node halted during construction, for example on a corrupt disk.
            return
        self.nodes[name] = node
        self._dispatch(name, "", lambda new_node: new_node.start(host.disk))

    def crash(self, name: str, *, power: bool = False, silent: bool = False) -> None:
        """Kill a node's process, or cut the power to its machine if `power` is true.

        A process crash may lose unflushed writes. A power failure may lose all unsynced writes.
        If `silent` is true, the peers see no connection reset and must detect the crash by timeout.
        """
        if name not in self.nodes:
            return
        self._trace_fault("crash", name, "power" if power else "process")
        self._take_down(name, silent=silent)
        self.disks[name].crash(power=power)

    def stop(self, name: str) -> None:
        """Stop a node gracefully: call its `on_stop()`, if defined, and end its process."""
        node = self.nodes.get(name)
        if node is None:
            return
        on_stop = getattr(node, "on_stop", None)
        if on_stop is not None:
            self._dispatch(name, "stop", lambda _: on_stop())
        self.crash(name)

    def power_cut(self) -> None:
        """Cut the power to all machines at once."""
        for name in self.names:
            self.crash(name, power=True)

    def start_all(self) -> None:
        """Start every node that is down."""
        for name in self.names:
            self.start(name)

    def pause(self, name: str) -> None:
        """Suspend a node. Its messages, timers and syncs are deferred, but its clock advances."""
        if name in self.nodes and name not in self._paused:
            self._trace_fault("pause", name)
            self._paused[name] = []

    def resume(self, name: str) -> None:
        """Resume a paused node and deliver its deferred events in their original order."""
        deferred = self._paused.pop(name, None)
        if deferred is not None:
            self._trace_fault("resume", name)
            for label, action in deferred:
                self.clock.call_later(0, self._dispatch, name, label, action, self._hosts[name])

    def wipe(self, name: str) -> None:
        """Crash a node and erase its disk."""
        self.crash(name)
        self._trace_fault("wipe", name)
        self.disks[name].wipe()

    def heal_everything(self) -> None:
        """Remove all network and disk faults, resume paused nodes and start stopped ones."""
        self._trace_fault("heal")
        self.network.heal_all()
        for name in self.names:
            self.disks[name].heal()
            self.resume(name)
        self.start_all()

    def halt(self, host: Host, reason: str) -> None:
        """Take a node down on behalf of `Host.halt()`."""
        if host.alive:
            self._trace_fault("halt", host.name, reason)
            self.coverage.hit("halts")
            self._take_down(host.name)
            self.disks[host.name].crash(power=True)

    # Event delivery

    def timer_due(self, host: Host, name: str) -> None:
        """Deliver an expired timer to the incarnation that set it."""
        self._dispatch(host.name, "timer " + name, lambda node: node.on_timer(name), host)

    def _deliver_message(self, source: str, target: str, message: Any) -> None:
        host = self._hosts.get(target)
        if host is None or not host.alive:
            self.network.counters["to_dead"] += 1
            return
        if target in self._paused:
            self._paused[target].append(("deliver", lambda node: node.on_message(source, message)))
            return
        self.trace.add(self.clock.now_us, "deliver", target, "<-", source, message)
        self.events += 1
        self.nodes[target].on_message(source, message)
        self._check(target)

    def _make_sync_callback(self, name: str) -> Callable[[Any, bool], None]:
        def on_sync(token: Any, succeeded: bool) -> None:
            if succeeded:
                self._dispatch(name, "synced", lambda node: node.on_sync_done(token))
            else:
                self.coverage.hit("failed_syncs")
                self._dispatch(
                    name, "sync failed", lambda node: self._handle_sync_failure(node, name, token)
                )

        return on_sync

    def _handle_sync_failure(self, node: N, name: str, token: Any) -> None:
        host = self._hosts[name]
        on_sync_failed = getattr(node, "on_sync_failed", None)
        if on_sync_failed is None:
            host.halt("fsync failed")
            return
        on_sync_failed(token)
        assert not host.alive, f"{name} kept running after a failed fsync"

    def _dispatch(
        self, name: str, label: str, action: Callable[[N], None], host: Host | None = None
    ) -> None:
        """Run `action` on a node and then check the invariants.

        The action is dropped if the node is down, and deferred if the node is paused. If `host` is
        given, the action is also dropped if that incarnation has ended. `label` names the event in
        the trace, and an empty label leaves the event out of the trace.
        """
        node = self.nodes.get(name)
        if node is None or (host is not None and not host.alive):
            return
        if name in self._paused:
            self._paused[name].append((label, action))
            return
        if label:
            self.trace.add(self.clock.now_us, label, name)
        self.events += 1
        action(node)
        self._check(name)

    def _take_down(self, name: str, *, silent: bool = False) -> None:
        """End a node's incarnation. With `reset_hints`, reachable peers see a connection reset."""
        self._hosts[name].retire()
        self.nodes.pop(name, None)
        self._paused.pop(name, None)
        if self._notify_peers_on_crash and not silent:
            for peer in self.names:
                if peer in self.nodes and not self.network.is_cut(name, peer):
                    delay_ms = 0.1 + self.rng.random()
                    self.clock.call_later(
                        delay_ms, self._dispatch, peer, "reset", _make_disconnect_action(name)
                    )

    def _trace_fault(self, kind: str, *details: Any) -> None:
        self.trace.add(self.clock.now_us, kind.upper(), *details)


def _make_disconnect_action(peer: str) -> Callable[[Any], None]:
    def notify(node: Any) -> None:
        handler = getattr(node, "on_peer_disconnected", None)
        if handler is not None:
            handler(peer)

    return notify
