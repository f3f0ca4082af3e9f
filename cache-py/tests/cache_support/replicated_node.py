"""A node with backups whose storage is in memory, and whose caller schedules all of its work.

The simulation, the model checker and the litmus tests of failover all drive this node. Each of its
background tasks is a *job* that runs only when the caller calls `run_job`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from cache_support.step_executor import (
    EXPORT,
    LOAD,
    TRANSFER,
    VIEW,
    NodeDisk,
    StepExecutor,
    start_machine,
)
from mesi_cache.core.messages import CLIENTS, Message
from mesi_cache.core.near_messages import MAX_LEASE_MS, ToBorrower
from mesi_cache.core.records import IdempotencyKey, Operation, WriteId
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Response, Step
from mesi_cache.core.view import ViewPlacement

type Job = tuple[Callable[..., None], tuple[Any, ...]]


class ReplicatedNode(StepExecutor):
    """One process of a member. The caller sets `now_ms` and `cluster_ms` before each input.

    Attributes:
        outbox: Messages to send, as (target, this node's epoch, message).
        responses: Responses to deliver, by the token that `start_call` returned.
        jobs: The pending jobs of each lane.
        coverage: How often notable events have occurred.
    """

    def __init__(self, settings: Settings, disk: NodeDisk, now_ms: float, min_epoch: int) -> None:
        epoch = max(disk.epoch + 1, min_epoch)
        super().__init__(start_machine(settings, disk, now_ms, epoch), disk)
        self.now_ms, self.cluster_ms = now_ms, 0.0
        self.outbox: list[tuple[str, int, Message]] = []
        self.responses: list[tuple[int, Response]] = []
        self.to_clients: list[tuple[int, ToBorrower | None]] = []
        self.jobs: dict[str, list[Job]] = {LOAD: [], VIEW: [], TRANSFER: [], EXPORT: []}
        self.coverage = Counter[str]()
        if disk.has_lent:
            self.machine.lender.earlier_leases_until_ms = now_ms + MAX_LEASE_MS
        self.run(self.machine.start)

    # --- Inputs ---

    def receive_frame(self, source: str, messages: Iterable[tuple[int, Message]]) -> None:
        """Handle several messages in one step, each with its sender's epoch."""
        step = self.new_step()
        for epoch, message in messages:
            self.machine.receive(step, source, epoch, message)
        self.execute(step)

    def start_call(
        self,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None = None,
        write_id: WriteId | None = None,
    ) -> int | Found:
        """Start a client call and return its token, or return the response to a hit."""
        if operation is None and (hit := self.lookup(key, self.now_ms)):
            return hit
        return int(self.run(self.machine.cache.submit, key, operation, idempotency_key, write_id))

    def change_members(self, kind: str, name: str) -> None:
        """Handle an operator's "join", "leave" or "lost" request as the real node does."""
        membership, replication = self.machine.membership, self.machine.replication
        if self.adopting_version > membership.members.version or replication.successor:
            return
        step = self.new_step()
        if kind == "join":
            membership.join(step, name, name)
        else:
            membership.leave(step, name, lost=kind == "lost")
        if step.adopt is not None and replication.must_agree_on(step.adopt):
            replication.successor, step.adopt = step.adopt, None
            replication.advance(step)
        self.execute(step)

    def run_job(self, lane: str) -> None:
        """Run the oldest job of `lane`, if there still is one."""
        if self.jobs[lane]:
            function, args = self.jobs[lane].pop(0)
            function(*args)

    # --- Effects ---

    def new_step(self) -> Step:
        return Step(self.now_ms, self.cluster_ms)

    def commit(self, step: Step) -> None:
        """Queue all output and jobs of `step` before those that its local messages cause."""
        local = [item for item in step.send if item[0] in (self.name, CLIENTS)]
        if local:
            step.send = [item for item in step.send if item[0] not in (self.name, CLIENTS)]
        self.to_clients += step.to_clients
        super().commit(step)
        self.dispatch(local)

    def send(self, target: str, message: Message) -> None:
        self.outbox.append((target, self.machine.epoch, message))

    def respond(self, token: int, response: Response) -> None:
        self.responses.append((token, response))

    def add_job(self, lane: str, function: Callable[..., None], *args: Any) -> None:
        self.jobs[lane].append((function, args))

    def cancel_loads(self) -> None:
        self.jobs[LOAD].clear()

    def cover(self, event: str, count: int = 1) -> None:
        self.coverage[event] += count


class DurabilityChecker:
    """A check that every holder in the latest view stores every version that a client has seen."""

    def __init__(self) -> None:
        self.versions: dict[str, int] = {}

    def acknowledged(self, key: str, version: int) -> None:
        self.versions[key] = max(version, self.versions.get(key, 0))

    def check(self, disks: Mapping[str, NodeDisk]) -> None:
        members = max((disk.members for disk in disks.values()), key=lambda item: item.version)
        views = [
            disk.views.view
            for disk in disks.values()
            if disk.views.view is not None and disk.views.members_version == members.version
        ]
        view = max(views, key=lambda item: item.number, default=None)
        if view is None or view.successor is not None:
            return  # There are no backups at the moment.
        placement = ViewPlacement(members, view)
        for key, version in self.versions.items():
            for holder in placement.holders(key):
                disk = disks[holder]
                stored = disk.records[key].version if key in disk.records else 0
                assert stored >= version or disk.views.is_blank, (
                    f"{key}: version {version} was acknowledged, but {holder} has {stored} "
                    f"in {view}"
                )
