"""A deterministic simulation of leader election, minimum hold times and watches.

It extends the simulation in `lock_harness`. Clients attach values and minimum hold times to their
requests, and one observer watches each lock through all leader changes.
"""

from __future__ import annotations

from typing import Any

from lock_manager.core.locks.commands import HoldOptions
from lock_manager.core.locks.views import HoldersView, holders_view
from lock_manager.core.raft import LogEntry, Notification, SteppedDown
from lock_manager.node.watches import Watches
from lock_support.lock_harness import LOCKS, SLACK_MS, Connection, LockHarness, SimulatedLockNode
from lock_support.register_harness import ALL_FAULTS, round_trip, scenario
from testkit.checkers import elections
from testkit.sim import TIMED_OUT, World

# After this time, a watch never times out. An observer then learns the final state only if the node
# reports every change and every loss of leadership.
LAST_TIMEOUT_MS = 4_000


class WatchingNode(SimulatedLockNode):
    """A node that also serves watches, as the real node does."""

    def __init__(self, *arguments: Any, **settings: int) -> None:
        self.watches = Watches()
        super().__init__(*arguments, **settings)

    def watch(self, lock_name: str, version: str, connection: Any) -> None:
        def on_read(view: Any) -> None:
            if not (isinstance(view, HoldersView) and self.is_leader):
                connection.set_exception(LookupError("not the leader"))
            elif view.version != version:
                connection.set_result(view)
            else:
                self.watches.add(self.machine.locks, lock_name, version, connection)
                self.host.cover("waiting watches")

        self.read(lambda: self.holders(lock_name), on_read)

    def holders(self, lock_name: str) -> HoldersView:
        return holders_view(self.machine.locks, lock_name, self.machine.locks.now_ms)

    def _apply(self, entry: LogEntry) -> None:
        super()._apply(entry)
        self.watches.publish(self.machine.locks)

    def _on_notification(self, notification: Notification) -> None:
        super()._on_notification(notification)
        if isinstance(notification, SteppedDown):
            self.watches.fail_all(LookupError("not the leader"))


class ElectionHarness(LockHarness):
    """A cluster with candidates, short jobs and observers."""

    node_class = WatchingNode

    def __init__(self, world: World[Any]) -> None:
        super().__init__(world)
        self.last_seen: dict[str, str] = {}  # The version that each lock's observer knows.

    def begin(self) -> None:
        super().begin()
        for name in LOCKS:
            self.world.spawn(self.observe(name))

    def choose_options(self, client_id: str) -> HoldOptions | None:
        return HoldOptions(f"address of {client_id}", self.world.rng.choice([0, 0, 150, 600]))

    async def observe(self, name: str) -> None:
        world = self.world
        while True:
            target, version = self.probable_leader(), self.last_seen.get(name, "")
            is_late = world.clock.now_ms > LAST_TIMEOUT_MS
            promise = world.promise(timeout_ms=None if is_late else 400)
            connection = Connection(promise)
            operation = world.history.invoke(f"observer-{name}", "watch", name)
            world.submit(
                target,
                lambda node, version=version, connection=connection: node.watch(
                    name, version, connection
                ),
            )
            view = await promise
            if view is TIMED_OUT or isinstance(view, Exception):
                world.history.fail(operation)
                await world.sleep_ms(world.rng.uniform(5, 60))
                continue
            assert view.version != version, "a watch returned without a change"
            holders = [(item.client_id, item.fencing_token, item.value) for item in view.holders]
            world.history.ok(operation, holders)
            self.last_seen[name] = view.version

    def finish(self) -> None:
        super().finish()
        verdict = elections.check(self.world.history, slack_ms=SLACK_MS).require()
        self.world.coverage.update(verdict.counts)
        leader: Any = next(node for node in self.world.nodes.values() if node.is_leader)
        for name in LOCKS:
            assert self.last_seen[name] == leader.holders(name).version, (
                f"the observer of {name} missed the final state"
            )


ELECTION = scenario(
    "election", ElectionHarness, ALL_FAULTS, duration_ms=3_500, settle_ms=25_000, wire=round_trip
)
