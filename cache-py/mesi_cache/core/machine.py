"""The state machine of one node: a cache for its clients and a directory for its keys.

Each key has one *home*, the member whose directory stores the key and grants copies of it. An
*epoch* is a member's durable start counter, which other members call its *incarnation*.

Both `node/node.py` and the simulation drive the machine like this:

    step = Step(now_ms, wall_ms)
    machine.receive(step, source, incarnation, message)  # Any number of inputs.
    # Execute the effects in `step`, in the order given in its docstring.

A message that the machine sends to its own member must be passed back to `receive` after the log
has been written, like any other message. A local home thus follows the same rules as a remote one.

To the other members, a membership change looks like a restart of this node (see `adopt`). The node
starts a new durable epoch, drops all copies, and grants nothing until the copies that it granted
earlier are invalid. The correctness argument for restarts therefore applies, and a key moves to its
new home while neither home is serving it.
"""

from collections.abc import Iterable
from typing import assert_never

from mesi_cache.core.cache.controller import CacheController
from mesi_cache.core.counters import Counters
from mesi_cache.core.directory.applied import AppliedOperations
from mesi_cache.core.directory.controller import Directory
from mesi_cache.core.directory.idempotency import IdempotencyRow, IdempotencyTable
from mesi_cache.core.membership.change import Membership
from mesi_cache.core.membership.members import Members, initial_members
from mesi_cache.core.messages import (
    Backup,
    BackupAck,
    BackupRefused,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    HandoverComplete,
    Hello,
    Inv,
    InvAck,
    MemberList,
    Message,
    NoData,
    OutcomesRequest,
    OutcomesResponse,
    PageRequest,
    PageResponse,
    Put,
    PutAck,
    Recall,
    Recalled,
    RecordRequest,
    RecordResponse,
    Renew,
    RenewAck,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import IdempotencyKey, Outcome, Record
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import LogEntry, Step


class Machine:
    """The deterministic core of a node. It performs no I/O and uses no clock or randomness."""

    def __init__(
        self,
        settings: Settings,
        members: list[str] | Placement | Members,
        epoch: int,
        *,
        applied: Iterable[tuple[str, int, int, Outcome | None]] = (),
        idempotency_rows: Iterable[IdempotencyRow] = (),
        grants_from_ms: float = 0.0,
        received_from: Iterable[str] = (),
    ) -> None:
        """Initialize the machine.

        Args:
            settings: The node's settings.
            members: The current member list, or the names of the initial members.
            epoch: The durable start counter. It must exceed every earlier epoch of this member.
            applied: Restored outcomes by operation ID.
            idempotency_rows: Restored outcomes by idempotency key.
            grants_from_ms: When the last lease of an earlier epoch expires, or 0 if there was none.
            received_from: Members that completed their handover to this node before a restart.
        """
        self.settings, self._me = settings, settings.me
        self.epoch = epoch
        if isinstance(members, Members):
            member_list, self.placement = members, Placement(list(members.names))
        else:
            self.placement = members if isinstance(members, Placement) else Placement(members)
            member_list = initial_members(tuple(self.placement.members))
        self.membership = Membership(settings.me, member_list, settings.resend_ms, received_from)
        self.counts = Counters()
        self.incarnations: dict[str, int] = {settings.me: epoch}
        # Member name -> node ID, for display. Filled by the caller.
        self.names: dict[str, str] = {}
        self.cache = CacheController(
            settings, self.placement, epoch, self.counts, self.incarnations
        )
        restored = AppliedOperations()
        for row in applied:
            restored.restore(*row)
        self.directory = Directory(
            settings,
            epoch,
            self.counts,
            self.incarnations,
            self.names,
            restored,
            IdempotencyTable(idempotency_rows),
            grants_from_ms,
            self._other_members(member_list),
        )

    def _other_members(self, members: Members) -> list[str]:
        """Return the members that may hold copies granted by this home or by a lost one."""
        return sorted({*members.names, *members.previous} - {self.settings.me})

    def receive(self, step: Step, source: str, incarnation: int, message: Message) -> None:
        """Handle a message that member `source` sent in the given incarnation."""
        known_incarnation = self.incarnations.get(source, 0)
        if incarnation < known_incarnation:
            return  # The message predates the sender's latest restart.
        if incarnation > known_incarnation:
            self.incarnations[source] = incarnation
            self.directory.member_restarted(step, source)
            self.cache.home_restarted(step, source, incarnation)
        # The cases are tested in order, so the most frequent messages come first.
        match message:
            case Backup():
                self.directory.on_backup(step, source, message)
            case BackupAck():
                self.cache.on_backup_ack(step, source, message)
            case GetS() | GetM():
                self._on_request(step, source, incarnation, message)
            case Grant():
                self.cache.on_grant(step, source, message)
            case Inv():
                self.cache.on_inv(step, source, message)
            case InvAck():
                self.directory.on_inv_ack(step, source, message)
            case Fetch():
                self.cache.on_fetch(step, source, message)
            case FetchAck():
                self.directory.on_fetch_ack(step, source, message)
            case Put():
                self.directory.on_put(step, source, message)
            case PutAck():
                self.cache.on_put_ack(step, source, message)
            case Renew():
                self.directory.on_renew(step, source, message)
            case RenewAck():
                self.cache.on_renew_ack(step, source, incarnation, message)
            case BackupRefused():
                self.cache.on_backup_refused(step, source, message)
            case NoData():
                self.cache.on_no_data(step, source, message)
            case Recall():  # `home_restarted` has already dropped the sender's old copies.
                step.send.append((source, Recalled(incarnation)))
            case Recalled():
                self.directory.on_recalled(step, source, message)
            case (
                MemberList()
                | HandoverComplete()
                | OutcomesRequest()
                | RecordRequest()
                | PageRequest()
            ):
                self._on_membership_message(step, source, message)
            case OutcomesResponse() | RecordResponse() | PageResponse():
                self._on_handover_response(step, source, message)
            case Hello():
                pass
            case _:
                assert_never(message)

    def _on_membership_message(
        self,
        step: Step,
        source: str,
        message: MemberList | HandoverComplete | OutcomesRequest | RecordRequest | PageRequest,
    ) -> None:
        membership = self.membership
        match message:
            case MemberList(members):
                membership.on_member_list(step, source, members)
            case HandoverComplete():
                membership.on_handover_complete(step, source, message)
            case OutcomesRequest(version):
                if self._can_hand_over(step, version):
                    applied = tuple(self.directory.applied.rows())
                    step.send.append(
                        (
                            source,
                            OutcomesResponse(version, applied, self.directory.idempotency.rows()),
                        )
                    )
            case RecordRequest(version) | PageRequest(version):
                if self._can_hand_over(step, version):
                    step.hand_over.append((source, message))

    def _can_hand_over(self, step: Step, version: int) -> bool:
        """Return whether the keys that moved away in member list `version` can be handed over.

        That is the case once this node has adopted the list and all copies that it granted earlier
        are invalid. Until then, handover requests are ignored and the new home retries them.
        """
        return (
            version == self.membership.members.version
            and step.now_ms >= self.directory.grants_from_ms
        )

    def _on_handover_response(
        self, step: Step, source: str, message: OutcomesResponse | RecordResponse | PageResponse
    ) -> None:
        match message:
            case OutcomesResponse() if self.membership.on_outcomes(step, source, message):
                # Log the outcomes, so that they are as durable as the records that they belong to.
                # These log entries change no record, so their key is empty.
                for member, floor, operation_id, outcome in message.applied:
                    self.directory.applied.restore(member, floor, operation_id, outcome)
                    step.log.append(LogEntry("", None, member, operation_id, floor, outcome))
                for name, fingerprint, until_ms, outcome in message.idempotency_rows:
                    self.directory.idempotency.restore(name, fingerprint, until_ms, outcome)
                    idempotency_key = IdempotencyKey(name, fingerprint)
                    step.log.append(
                        LogEntry(
                            "",
                            None,
                            outcome=outcome,
                            idempotency_key=idempotency_key,
                            idempotency_expires_ms=until_ms,
                        )
                    )
            case RecordResponse(_, key, record) if self.membership.complete_fetch(message):
                self.directory.loaded(step, key, record)
            case PageResponse():
                self.membership.on_page(step, source, message)
            case _:
                pass  # A duplicate response.

    def _on_request(self, step: Step, source: str, incarnation: int, message: GetS | GetM) -> None:
        if isinstance(message, GetM) and message.epoch != self.epoch:
            step.send.append((source, Hello()))  # The sender will retry with the current epoch.
        elif source in self.placement.member_set and self.placement.home(message.key) == self._me:
            self.directory.on_request(step, source, incarnation, message)
        else:  # One side has an outdated member list.
            self.membership.send_member_list(step, source)

    def loaded(self, step: Step, key: str, record: Record | None) -> None:
        """Deliver the record that `Step.load` requested from main memory."""
        self.directory.loaded(step, key, record)

    def load_failed(self, step: Step, key: str, reason: str) -> None:
        """Report that main memory could not load a key requested by `Step.load`."""
        self.directory.load_failed(step, key, reason)

    def fetch_from_old_home(self, step: Step, key: str) -> None:
        """Request `key` from its former home, because local main memory has no record of it."""
        reason = self.membership.fetch(step, key)
        if reason:
            self.directory.load_failed(step, key, reason)

    def page_stored(self, step: Step, source: str, page: PageResponse) -> None:
        """Report that a page from `Step.take_over` has been stored durably."""
        self.membership.page_stored(step, source, page)

    def needs_new_epoch(self, members: Members) -> bool:
        """Return whether `members` moves keys, as opposed to only completing a change."""
        return bool(members.previous) or members.names != self.membership.members.names

    def adopt(self, step: Step, members: Members, epoch: int) -> None:
        """Switch to the member list from `Step.adopt`.

        The list and `epoch` must already be durable. `epoch` must be new if `needs_new_epoch` is
        true.
        """
        old_members, needs_reset = self.membership.members, self.needs_new_epoch(members)
        self.membership.adopt(step, members)
        if not needs_reset:
            return
        self.placement = Placement(list(members.names))
        self.epoch = self.incarnations[self.settings.me] = epoch
        was_home = self.settings.me in old_members.names
        # Copies that this node or a lost member granted may stay valid for one more lease.
        until_ms = max(
            self.directory.grants_from_ms,
            step.now_ms + self.settings.lease_ms if was_home or members.lost else 0.0,
        )
        possible_holders = {*self._other_members(old_members), *self._other_members(members)}
        self.directory.reset(epoch, until_ms, sorted(possible_holders))
        self.cache.reset(step, self.placement)

    def tick(self, step: Step) -> None:
        """Run the timers that are due at `step.now_ms`."""
        self.cache.tick(step)
        self.directory.tick(step)
        for key in self.membership.tick(step, self.settings.store_timeout_ms):
            source = self.membership.old_home_of(key)
            self.directory.load_failed(step, key, f"{source} has not handed over the key")

    def leave(self, step: Step, limit: int) -> None:
        """Evict up to `limit` lines at shutdown, so their homes need not wait for a lease."""
        self.cache.evict_lines(step, limit)

    def next_tick_ms(self) -> float:
        """Return the latest time for the next `tick`, or infinity if no timer is running."""
        return min(
            self.cache.next_tick_ms(), self.directory.next_tick_ms(), self.membership.next_tick_ms()
        )
