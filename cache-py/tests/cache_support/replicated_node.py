"""A node with backups whose storage is in memory, and whose caller schedules all of its work.

The simulation, the model checker and the litmus tests all drive this node. It executes a `Step` as
`node/executor.py` and `node/failover.py` do, except that each background task is a *job* that runs
only when the caller calls `run_job`. Its disk survives a crash, as a real one survives `kill -9`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from mesi_cache.core.directory.outcomes import outcome_filter
from mesi_cache.core.machine import Machine
from mesi_cache.core.membership.members import Members
from mesi_cache.core.messages import (
    CLIENTS,
    Message,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
)
from mesi_cache.core.near.messages import MAX_LEASE_MS, ToBorrower
from mesi_cache.core.records import IdempotencyKey, LogEntry, Operation, Record, WriteId
from mesi_cache.core.replication.controller import Replication
from mesi_cache.core.replication.messages import CopyPage, CopyRequest
from mesi_cache.core.replication.state import ViewState
from mesi_cache.core.replication.view import ViewPlacement
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Response, Step

PAGE_SIZE = 2
# Jobs in one lane run in order, because the real tasks take a lock. Lanes are independent.
LOAD, VIEW, TRANSFER, EXPORT = "load", "view", "transfer", "export"
_page_decoder = msgspec.msgpack.Decoder(list[tuple[str, Record]])

Job = tuple[Callable[..., None], tuple[Any, ...]]


@dataclass
class NodeDisk:
    """Everything that a node stores."""

    members: Members
    epoch: int = 0
    views: ViewState = field(default_factory=lambda: ViewState(is_blank=True))
    records: dict[str, Record] = field(default_factory=dict)
    outcomes: list[LogEntry] = field(default_factory=list)
    received_from: tuple[str, ...] = ()
    has_lent: bool = False

    def keep_only(self, should_keep: Callable[[str], bool]) -> None:
        is_selected = outcome_filter(should_keep)
        self.records = {key: record for key, record in self.records.items() if should_keep(key)}
        self.outcomes = [e for e in self.outcomes if e.outcome is None or is_selected(e.outcome)]

    def read_page(self, after: str, is_needed: Callable[[str], bool]) -> tuple[bytes, str | None]:
        keys = sorted(key for key in self.records if key > after and is_needed(key))
        rows = msgspec.msgpack.encode([(key, self.records[key]) for key in keys[:PAGE_SIZE]])
        return rows, keys[PAGE_SIZE - 1] if len(keys) > PAGE_SIZE else None

    def store_page(self, rows: bytes) -> None:
        for key, record in _page_decoder.decode(rows):
            self.records.setdefault(key, record)


class ReplicatedNode:
    """One process of a member. The caller sets `now_ms` and `cluster_ms` before each input.

    Attributes:
        outbox: Messages to send, as (target, this node's epoch, message).
        responses: Responses to deliver, by the token that `submit` returned.
        jobs: The pending jobs of each lane.
        coverage: How often notable events have occurred.
    """

    def __init__(self, settings: Settings, disk: NodeDisk, now_ms: float, min_epoch: int) -> None:
        self.name, self.disk, self.now_ms, self.cluster_ms = settings.me, disk, now_ms, 0.0
        self.outbox: list[tuple[str, int, Message]] = []
        self.responses: list[tuple[int, Response]] = []
        self.to_clients: list[tuple[int, ToBorrower | None]] = []
        self.jobs: dict[str, list[Job]] = {LOAD: [], VIEW: [], TRANSFER: [], EXPORT: []}
        self.coverage = Counter[str]()
        self._adopting_version = 0
        is_restart, disk.epoch = bool(disk.epoch), max(disk.epoch + 1, min_epoch)
        self.machine = Machine(
            settings,
            disk.members,
            disk.epoch,
            applied=[(e.source, e.floor, e.operation_id, e.outcome) for e in disk.outcomes],
            idempotency_rows=[
                (key.name, key.fingerprint, entry.idempotency_expires_ms, entry.outcome)
                for entry in disk.outcomes
                if (key := entry.idempotency_key) and entry.outcome
            ],
            grants_from_ms=now_ms + settings.lease_ms if is_restart else 0.0,
            received_from=disk.received_from,
            view_state=disk.views,
        )
        if disk.has_lent:
            self.machine.lender.earlier_leases_until_ms = now_ms + MAX_LEASE_MS
        self.run(self.machine.start)

    # --- Inputs ---

    def run(self, action: Callable[..., Any], *args: Any) -> Any:
        """Call `action` with a new step and `args`, execute the step, and return the result."""
        step = Step(self.now_ms, self.cluster_ms)
        result = action(step, *args)
        self._execute(step)
        return result

    def receive(self, source: str, epoch: int, message: Message) -> None:
        self.run(self.machine.receive, source, epoch, message)

    def receive_frame(self, source: str, messages: Iterable[tuple[int, Message]]) -> None:
        """Handle several messages in one step, each with its sender's epoch."""
        step = Step(self.now_ms, self.cluster_ms)
        for epoch, message in messages:
            self.machine.receive(step, source, epoch, message)
        self._execute(step)

    def tick(self) -> None:
        self.run(self.machine.tick)

    def submit(
        self,
        key: str,
        operation: Operation | None,
        idempotency_key: IdempotencyKey | None = None,
        write_id: WriteId | None = None,
    ) -> int | Found:
        """Start a client call and return its token, or return the response to a hit."""
        line = self.machine.cache.lookup(key, self.now_ms) if operation is None else None
        if line is not None:
            assert line.record.value is not None
            return Found(line.record.value, line.record.version, "", True)
        return int(self.run(self.machine.cache.submit, key, operation, idempotency_key, write_id))

    def change_members(self, kind: str, name: str) -> None:
        """Handle an operator's "join", "leave" or "lost" request as the real node does."""
        membership, replication = self.machine.membership, self.machine.replication
        if self._adopting_version > membership.members.version or replication.successor:
            return
        step = Step(self.now_ms, self.cluster_ms)
        if kind == "join":
            membership.join(step, name, name)
        else:
            membership.leave(step, name, lost=kind == "lost")
        if step.adopt is not None and replication.must_agree_on(step.adopt):
            replication.successor, step.adopt = step.adopt, None
            replication.advance(step)
        self._execute(step)

    def run_job(self, lane: str) -> None:
        """Run the oldest job of `lane`, if there still is one."""
        if self.jobs[lane]:
            function, args = self.jobs[lane].pop(0)
            function(*args)

    # --- Effects ---

    def _execute(self, step: Step) -> None:
        machine, replication = self.machine, self.machine.replication
        machine.finish(step)
        for entry in step.log:
            if entry.record is not None:
                self.disk.records[entry.key] = entry.record
            if entry.source or entry.idempotency_key:
                self.disk.outcomes.append(entry)
        self.outbox += [
            (to, machine.epoch, message)
            for to, message in step.send
            if to not in (self.name, CLIENTS)
        ]
        self.responses += step.responses
        self.to_clients += step.to_clients
        self._add_jobs(LOAD, self._load, [(key,) for key in step.load])
        self._add_jobs(EXPORT, self._hand_over, step.hand_over)
        self._add_jobs(TRANSFER, self._take_over, step.take_over)
        if step.adopt is not None and step.adopt.version > self._adopting_version:
            self._adopting_version = step.adopt.version
            self._add_jobs(TRANSFER, self._prepare_adoption, [(step.adopt,)])
            self._add_jobs(TRANSFER, self._adopt, [(step.adopt,)])
        if step.save_view is not None:
            self._add_jobs(VIEW, self._save_view, [(replication, step.save_view)])
        if step.prune:
            self._add_jobs(TRANSFER, self._prune, [(replication, step.prune)])
        self._add_jobs(EXPORT, self._copy_out, [(replication, *item) for item in step.copy_out])
        self._add_jobs(TRANSFER, self._copy_in, [(replication, *item) for item in step.copy_in])
        for target, message in step.send:
            if target == self.name:
                self.receive(self.name, machine.epoch, message)
            elif target == CLIENTS:
                self.run(machine.receive_for_clients, message)

    def _add_jobs(
        self, lane: str, function: Callable[..., None], calls: Iterable[tuple[Any, ...]]
    ) -> None:
        self.jobs[lane] += [(function, args) for args in calls]

    def _load(self, key: str) -> None:
        if key not in self.disk.records and self.machine.membership.old_home_of(key):
            self.run(self.machine.fetch_from_old_home, key)
        else:
            self.run(self.machine.loaded, key, self.disk.records.get(key))

    def _begin_epoch(self) -> None:
        self.disk.epoch += 1
        self.jobs[LOAD].clear()

    # --- Backups ---

    def _save_view(self, replication: Replication, state: ViewState) -> None:
        if not replication.is_running:
            return
        self.disk.views, previous = state, replication.view
        if self.machine.starts_new_term(state):
            self._begin_epoch()
        self.run(self.machine.view_saved, state, self.disk.epoch)
        view = replication.view
        if view is not previous:
            self.coverage["failovers"] += len(view.failed) > len(previous.failed)
            self.coverage["both_holders_failed"] += len(view.failed) > 1
            self.coverage["homes_returned"] += view.is_settled and view.term > previous.term
            self.coverage["last_views"] += view.successor is not None

    def _prune(self, replication: Replication, view_number: int) -> None:
        if replication.is_current(view_number):
            self.disk.keep_only(replication.holds)
            self.run(replication.pruned, view_number)

    def _copy_out(self, replication: Replication, learner: str, request: CopyRequest) -> None:
        if not replication.is_current(request.view_number):
            return
        assert request.after is not None
        rows, next_cursor = self.disk.read_page(request.after, replication.keys_for(learner))
        page = CopyPage(
            request.members_version, request.view_number, request.after, rows, next_cursor
        )
        self.run(lambda step: step.send.append((learner, page)))

    def _copy_in(self, replication: Replication, home: str, page: CopyPage) -> None:
        if replication.is_current(page.view_number):
            self.disk.store_page(page.rows)
            self.coverage["records_copied"] += len(_page_decoder.decode(page.rows))
            self.run(replication.page_stored, home, page)

    # --- Membership changes ---

    def _prepare_adoption(self, members: Members) -> None:
        machine = self.machine
        if members.version > self.disk.members.version and machine.needs_new_epoch(members):
            should_keep = machine.prepare_adoption(members)
            if self.name in self.disk.members.names:
                self.disk.keep_only(should_keep)

    def _adopt(self, members: Members) -> None:
        if members.version <= self.disk.members.version:
            return
        if self.machine.needs_new_epoch(members):
            self._begin_epoch()
        self.disk.members, self.disk.received_from = members, ()
        self.coverage["adopted"] += 1
        self.run(self.machine.adopt, members, self.disk.epoch)

    def _hand_over(self, target: str, request: RecordRequest | PageRequest) -> None:
        response: Message
        if isinstance(request, RecordRequest):
            record = self.disk.records.get(request.key)
            response = RecordResponse(request.version, request.key, record)
        else:
            home = self.machine.placement.home
            rows, next_cursor = self.disk.read_page(request.after, lambda key: home(key) == target)
            response = PageResponse(request.version, request.after, rows, next_cursor)
        self.outbox.append((target, self.machine.epoch, response))

    def _take_over(self, source: str, page: PageResponse) -> None:
        self.disk.store_page(page.rows)
        if page.next_cursor is None:
            self.disk.received_from = (*self.disk.received_from, source)
        self.run(self.machine.page_stored, source, page)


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
