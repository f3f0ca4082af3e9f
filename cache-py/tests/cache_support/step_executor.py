"""The executor of steps that the core's simulations, model checkers and unit tests share.

Each input to the core produces a `Step`, which lists the effects to execute. `StepExecutor` does
that as the modules in `node/` do, but with storage in memory. A harness subclasses it to supply the
clocks, the network and the clients, and to decide when background work runs.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from mesi_cache.core.directory.outcomes import outcome_filter
from mesi_cache.core.machine import Machine
from mesi_cache.core.members import Members
from mesi_cache.core.messages import (
    CLIENTS,
    Message,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
)
from mesi_cache.core.records import LogEntry, Record
from mesi_cache.core.replication.controller import Replication
from mesi_cache.core.replication_messages import CopyPage, CopyRequest
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Found, Response, Step
from mesi_cache.core.view_state import ViewState

# Jobs in one lane run in order, because the real tasks take a lock. Lanes are independent.
LOAD, VIEW, TRANSFER, EXPORT = "load", "view", "transfer", "export"
_page_decoder = msgspec.msgpack.Decoder(list[tuple[str, Record]])


@dataclass
class NodeDisk:
    """Everything that a node stores. It survives a crash, as a real disk survives `kill -9`."""

    members: Members
    epoch: int = 0
    views: ViewState = field(default_factory=lambda: ViewState(is_blank=True))
    records: dict[str, Record] = field(default_factory=dict)
    outcomes: list[LogEntry] = field(default_factory=list)
    received_from: tuple[str, ...] = ()
    has_lent: bool = False

    def copy(self) -> NodeDisk:
        return replace(self, records=dict(self.records), outcomes=list(self.outcomes))

    def append(self, entry: LogEntry) -> None:
        if entry.record is not None:
            self.records[entry.key] = entry.record
        if entry.source or entry.idempotency_key:
            self.outcomes.append(entry)

    def keep_only(self, should_keep: Callable[[str], bool]) -> None:
        is_selected = outcome_filter(should_keep)
        self.records = {key: record for key, record in self.records.items() if should_keep(key)}
        self.outcomes = [e for e in self.outcomes if e.outcome is None or is_selected(e.outcome)]

    def read_page(
        self, after: str, is_needed: Callable[[str], bool], size: int
    ) -> tuple[bytes, str | None]:
        keys = sorted(key for key in self.records if key > after and is_needed(key))
        rows = msgspec.msgpack.encode([(key, self.records[key]) for key in keys[:size]])
        return rows, keys[size - 1] if len(keys) > size else None

    def store_page(self, rows: bytes) -> int:
        """Import another node's records, and return how many of them were new."""
        count = len(self.records)
        for key, record in _page_decoder.decode(rows):
            if key not in self.records:  # An existing local record is newer.
                self.append(LogEntry(key, record))
        return len(self.records) - count

    def flush(self) -> None:
        """Make the changes so far survive a crash. Here they already do."""


def start_machine(settings: Settings, disk: NodeDisk, now_ms: float, epoch: int) -> Machine:
    """Store `epoch`, and recover a machine from `disk`. After a restart, it waits for one lease."""
    is_restart, disk.epoch = bool(disk.epoch), epoch
    return Machine(
        settings,
        disk.members,
        epoch,
        applied=[(e.source, e.floor, e.operation_id, e.outcome) for e in disk.outcomes if e.source],
        idempotency_rows=[
            (key.name, key.fingerprint, entry.idempotency_expires_ms, entry.outcome)
            for entry in disk.outcomes
            if (key := entry.idempotency_key) and entry.outcome
        ],
        grants_from_ms=now_ms + settings.lease_ms if is_restart else 0.0,
        received_from=disk.received_from,
        # With blank views, a node would wait for heartbeats, which only those with backups send.
        view_state=disk.views if settings.copies > 1 else None,
    )


class StepExecutor(ABC):
    """One process of a member. Its messages to itself arrive immediately."""

    page_size = 2  # The number of records in a page that is handed over or copied.

    def __init__(self, machine: Machine, disk: NodeDisk) -> None:
        self.name, self.machine, self.disk = machine.settings.me, machine, disk
        self.adopting_version = 0  # Of the latest member list that this process began to store.

    # --- What a harness supplies ---

    @abstractmethod
    def new_step(self) -> Step:
        """Return an empty step at the current time."""

    @abstractmethod
    def send(self, target: str, message: Message) -> None:
        """Send a message to another node."""

    @abstractmethod
    def respond(self, token: int, response: Response) -> None:
        """Deliver the response to the call with this token."""

    def add_job(self, lane: str, function: Callable[..., None], *args: Any) -> None:
        """Schedule what a real node does in a background task. By default, do it immediately."""
        function(*args)

    def cancel_loads(self) -> None:  # noqa: B027 - by default, no job is ever pending
        """Discard the pending jobs of the lane `LOAD`, which may return stale records."""

    def cover(self, event: str, count: int = 1) -> None:  # noqa: B027 - optional
        """Count a notable event."""

    # --- Inputs ---

    def run(self, action: Callable[..., Any], *args: Any) -> Any:
        """Call `action` with a new step and `args`, execute the step, and return the result."""
        step = self.new_step()
        result = action(step, *args)
        self.execute(step)
        return result

    def receive(self, source: str, epoch: int, message: Message) -> None:
        step = self.new_step()
        self.machine.receive(step, source, epoch, message)
        self.execute(step)

    def tick(self) -> None:
        self.run(self.machine.tick)

    def lookup(self, key: str, now_ms: float) -> Found | None:
        """Return the response to a read if it is a hit."""
        line = self.machine.cache.lookup(key, now_ms)
        if line is None:
            return None
        assert line.record.value is not None
        return Found(line.record.value, line.record.version, "", True)

    # --- Effects ---

    def execute(self, step: Step) -> None:
        """Log the writes of `step`, and commit it."""
        self.machine.finish(step)
        for entry in step.log:
            self.log(entry)
        self.commit(step)

    def log(self, entry: LogEntry) -> None:
        self.disk.append(entry)

    def commit(self, step: Step) -> None:
        """Execute the effects of `step` that must wait until its writes are durable."""
        if step.send:
            self.dispatch(step.send)
        for token, response in step.responses:
            self.respond(token, response)
        for key in step.load:
            self.add_job(LOAD, self.load, key)
        if step.has_background_work:
            self._add_background_jobs(step)

    def dispatch(self, messages: Iterable[tuple[str, Message]]) -> None:
        for target, message in messages:
            if target == self.name:
                self.receive(target, self.machine.epoch, message)
            elif target == CLIENTS:
                self.run(self.machine.receive_for_clients, message)
            else:
                self.send(target, message)

    def _add_background_jobs(self, step: Step) -> None:
        replication = self.machine.replication
        for target, request in step.hand_over:
            self.add_job(EXPORT, self._hand_over, target, request)
        for source, page in step.take_over:
            self.add_job(TRANSFER, self._take_over, source, page)
        if step.adopt is not None and step.adopt.version > self.adopting_version:
            self.adopting_version = step.adopt.version
            self.add_job(TRANSFER, self._prepare_adoption, step.adopt)
            self.add_job(TRANSFER, self._adopt, step.adopt)
        if step.save_view is not None:
            self.add_job(VIEW, self._save_view, replication, step.save_view)
        if step.prune:
            self.add_job(TRANSFER, self._prune, replication, step.prune)
        for learner, request in step.copy_out:
            self.add_job(EXPORT, self._copy_out, replication, learner, request)
        for home, page in step.copy_in:
            self.add_job(TRANSFER, self._copy_in, replication, home, page)

    def load(self, key: str) -> None:
        if key not in self.disk.records and self.machine.membership.old_home_of(key):
            self.cover("fetched_from_the_old_home")
            self.run(self.machine.membership.fetch, key)
        else:
            self.run(self.machine.loaded, key, self.disk.records.get(key))

    def _begin_epoch(self) -> None:
        self.disk.epoch += 1
        self.cancel_loads()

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
            self.cover("failovers", len(view.failed) > len(previous.failed))
            self.cover("both_holders_failed", len(view.failed) > 1)
            self.cover("homes_returned", view.is_settled and view.term > previous.term)
            self.cover("last_views", view.successor is not None)

    def _prune(self, replication: Replication, view_number: int) -> None:
        if replication.is_current(view_number):
            if replication.has_obsolete_keys:
                self.disk.keep_only(replication.holds)
            self.run(replication.pruned, view_number)

    def _copy_out(self, replication: Replication, learner: str, request: CopyRequest) -> None:
        if not replication.is_current(request.view_number):
            return
        assert request.after is not None
        content = self.disk.read_page(request.after, replication.keys_for(learner), self.page_size)
        page = CopyPage(request.members_version, request.view_number, request.after, *content)
        self.run(lambda step: step.send.append((learner, page)))

    def _copy_in(self, replication: Replication, home: str, page: CopyPage) -> None:
        if replication.is_current(page.view_number):
            self.cover("records_copied", self.disk.store_page(page.rows))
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
        self.disk.flush()
        self.cover("adopted")
        self.switch_to(members)

    def switch_to(self, members: Members) -> None:
        """Pass a member list to the core once it is stored."""
        self.run(self.machine.adopt, members, self.disk.epoch)

    def _hand_over(self, target: str, request: RecordRequest | PageRequest) -> None:
        if isinstance(request, RecordRequest):
            record = self.disk.records.get(request.key)
            self.send(target, RecordResponse(request.version, request.key, record))
        else:
            home = self.machine.placement.home
            page = self.disk.read_page(request.after, lambda k: home(k) == target, self.page_size)
            self.send(target, PageResponse(request.version, request.after, *page))

    def _take_over(self, source: str, page: PageResponse) -> None:
        self.cover("handed_over", self.disk.store_page(page.rows))
        if page.next_cursor is None:
            self.disk.received_from = (*self.disk.received_from, source)
        self.disk.flush()
        self.run(self.machine.membership.page_stored, source, page)
