"""The state machine of one node: a cache for its clients and a directory for its keys.

Both `node/executor.py` and the simulation drive the machine like this:

    step = Step(now_ms, cluster_ms)
    machine.receive(step, source, source_epoch, message)  # Any number of inputs.
    machine.finish(step)
    # Execute the effects in `step`, in the order given in its docstring.

A message that the machine sends to its own member must be passed back to `receive` after the log
has been written, like any other message. A local home thus follows the same rules as a remote one.

To the other members, a membership change looks like a restart of this node (see `adopt`). The node
starts a new durable epoch, drops all copies, and grants nothing until the copies that it granted
earlier are invalid. The correctness argument for restarts therefore applies, and a key moves to its
new home while neither home is serving it.

A failover works in the same way (see `view_saved`), except that member leases take the place of the
wait. `replication/controller.py` describes backups and failover.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import assert_never, get_args

from mesi_cache.core.cache.controller import HOME_UNRESPONSIVE, CacheController
from mesi_cache.core.counters import Counters
from mesi_cache.core.directory.applied import AppliedOperations
from mesi_cache.core.directory.controller import Directory
from mesi_cache.core.directory.idempotency import (
    BACKUP_FACTOR,
    MAX_ENTRIES,
    IdempotencyRow,
    IdempotencyTable,
)
from mesi_cache.core.directory.outcomes import KeyFilter
from mesi_cache.core.members import Members
from mesi_cache.core.membership.change import Membership
from mesi_cache.core.membership.join_backups import JoinBackups
from mesi_cache.core.messages import (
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
    OwnerWrite,
    OwnerWriteAck,
    OwnerWriteRefused,
    PageRequest,
    PageResponse,
    Put,
    PutAck,
    Recall,
    Recalled,
    RecordRequest,
    RecordResponse,
    Relay,
    Renew,
    RenewAck,
    Replicate,
    ToCache,
    ToHome,
)
from mesi_cache.core.near.lender import Lender
from mesi_cache.core.near_messages import Borrow, Keepalive, Release, ToLender
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import Outcome, Record
from mesi_cache.core.replication.controller import NO_MAJORITY, Replication
from mesi_cache.core.replication_messages import (
    AnyReplicationMessage,
    Heartbeat,
    Replicated,
    ReplicationMessage,
)
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Step
from mesi_cache.core.view import View
from mesi_cache.core.view_state import ViewState
from mesi_cache.vendor.nodekit.invariants import InvariantViolation

_COHERENCE_TYPES = frozenset(get_args(ToHome | ToCache))


class Machine:
    """The deterministic core of a node. It performs no I/O and uses no clock or randomness.

    Attributes:
        epoch: This member's epoch. It is durable before it is used, and it increases with each
            restart, each member list that moves keys, and each term.
        epochs: The latest known epoch of each member, including this one. An entry never decreases,
            and a message from an earlier epoch is ignored. A member without an entry has sent
            nothing since this process started.
        placement: The home of each key. It follows the view, or the member list in view 0.
        names: The node ID of each member, for display. The caller fills it.
        held_members: The peers that serve no key because of their data directories, each with a
            description. The caller sets it, and calls `sync_with_replication`.
        replication: The state of the backups. It is replaced with each member list, and when the
            data directory is emptied, so background work must check that its instance still runs.
    """

    def __init__(
        self,
        settings: Settings,
        members: Members,
        epoch: int,
        *,
        applied: Iterable[tuple[str, int, int, Outcome | None]] = (),
        idempotency_rows: Iterable[IdempotencyRow] = (),
        grants_from_ms: float = 0.0,
        received_from: Iterable[str] = (),
        view_state: ViewState | None = None,
    ) -> None:
        """Initialize the machine.

        Args:
            settings: The node's settings.
            members: The current member list.
            epoch: A durable number above every earlier epoch of this member.
            applied: Restored outcomes by operation ID.
            idempotency_rows: Restored outcomes by idempotency key.
            grants_from_ms: When the last lease of an earlier epoch expires, or 0 if there was none.
            received_from: Members that completed their handover to this node before a restart.
            view_state: The state from the latest `Step.save_view`.
        """
        self.settings, self._me = settings, settings.me
        self.epoch = epoch
        self.placement = Placement(list(members.names))
        self.membership = Membership(settings.me, members, settings.resend_ms, received_from)
        self.counts = Counters()
        self.epochs: dict[str, int] = {settings.me: epoch}
        self.names: dict[str, str] = {}
        self.held_members: Mapping[str, str] = {}
        self.cache = CacheController(settings, self.placement, epoch, self.counts, self.epochs)
        restored = AppliedOperations()
        for row in applied:
            restored.restore(*row)
        self.directory = Directory(
            settings,
            epoch,
            self.counts,
            self.epochs,
            self.names,
            restored,
            IdempotencyTable(idempotency_rows),
            grants_from_ms,
            self._other_members(members),
        )
        self.lender = Lender(settings, self.directory, self.counts)
        # Requests that arrived while this member could not act as a home, by sender and key.
        # Each is stored with the epoch of its sender.
        self._waiting_requests: dict[tuple[str, str], tuple[int, GetS | GetM]] = {}
        self._link_errors: dict[str, str] = {}  # Member -> why there is no connection to it.
        # The epoch in which this process started, or last started over with another member list or
        # an emptied directory. It identifies the process in a view, and a new term keeps it.
        self._incarnation = epoch
        # How long the member leases that were granted before the restart may last. None until
        # `start`, and replication does not run until then.
        self._earlier_leases_ms: float | None = None
        # The calls of `suspend` that `resume` has not undone. The member serves only if this is 0.
        self._suspensions = 0
        self._join_backups: JoinBackups | None = None  # Set while the member list requires them.
        self._reset_replication(view_state or ViewState())

    def _reset_replication(self, state: ViewState) -> None:
        self.replication = Replication(
            self.settings,
            self.membership.members,
            self._incarnation,
            state,
            self.directory,
            self.lender,
        )
        members, self._join_backups = self.membership.members, None
        if members.has_join_backups:
            resend_ms = self.settings.resend_ms
            self._join_backups = JoinBackups(self._me, members, self._incarnation, resend_ms)
        self._apply_view()

    def _apply_view(self) -> None:
        """Pass the settings that follow from the view on to the cache and the directory."""
        replication, directory = self.replication, self.directory
        is_replicating = bool(replication.view.number)
        if is_replicating:
            self.placement = self.cache.placement = replication.placement
        self.cache.lease_limit_ms = replication.lease_until_ms
        directory.backup_block_reason = (
            replication.follower_block_reason if is_replicating else None
        )
        directory.idempotency.max_entries = MAX_ENTRIES * (BACKUP_FACTOR if is_replicating else 1)

    def _other_members(self, members: Members) -> list[str]:
        """Return the members that may hold copies granted by this home or by a lost one."""
        return sorted({*members.names, *members.previous} - {self.settings.me})

    def receive(
        self,
        step: Step,
        source: str,
        source_epoch: int,
        message: Message,
        *,
        is_direct: bool = True,
    ) -> None:
        """Handle a message that member `source` sent in its epoch `source_epoch`."""
        known_epoch = self.epochs.get(source, 0)
        if source_epoch < known_epoch:
            return  # The message predates the sender's latest restart.
        if source_epoch > known_epoch:
            self.epochs[source] = source_epoch
            self.directory.member_restarted(step, source)
            self.cache.home_restarted(step, source, source_epoch)
        if type(message) in _COHERENCE_TYPES:  # Much faster than `isinstance` with a union.
            if self.replication.shares_term_with(source, source_epoch):
                self._on_coherence_message(step, source, source_epoch, message)  # type: ignore[arg-type]  # Checked above.
            return
        match message:
            case Replicate() if self._join_backups is None:
                self.replication.on_replicate(step, source, source_epoch, message)
            case Replicated() if self._join_backups is None:
                self.replication.on_replicated(step, source, message)
            case Replicate() | Replicated():
                if self._join_backups and not (self._suspensions or self.replication.is_retired):
                    self._join_backups.receive(step, source, message, self.directory.outcomes)
            case ReplicationMessage():
                self._on_replication_message(step, source, source_epoch, message, is_direct)
            case Relay(sender, sender_epoch, target, content):
                if target != self._me:
                    step.send.append((target, message))
                else:
                    self.receive(step, sender, sender_epoch, content, is_direct=False)
            case MemberList(members):
                self.membership.on_member_list(step, source, members)
            case HandoverComplete():
                self.membership.on_handover_complete(step, source, message)
            case OutcomesRequest(version, after) if self._can_hand_over(step, version):
                export = partial(self.directory.outcomes.export, lambda _: True)
                page = self.membership.outcomes.read_page(source, after, self.epoch, export)
                step.send.append((source, OutcomesResponse(version, *page)))
            case RecordRequest(version) | PageRequest(version):
                if self._can_hand_over(step, version):
                    step.hand_over.append((source, message))
            case OutcomesResponse() | RecordResponse() | PageResponse() if not self._suspensions:
                self._on_handover_response(step, source, message)
            case _:
                pass  # A Hello only announces the epoch. The sender repeats any other message.

    def _on_coherence_message(
        self, step: Step, source: str, source_epoch: int, message: ToHome | ToCache
    ) -> None:
        # The cases are tested in order, so the most frequent messages come first.
        match message:
            case OwnerWrite():
                if self.can_serve_as_home(step.now_ms):  # The owner resends it.
                    self.directory.on_owner_write(step, source, message)
            case OwnerWriteAck():
                self.cache.on_owner_write_ack(step, source, message)
            case GetS() | GetM():
                self._on_request(step, source, source_epoch, message)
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
                self.cache.on_renew_ack(step, source, source_epoch, message)
            case OwnerWriteRefused():
                self.cache.on_owner_write_refused(step, source, message)
            case NoData():
                self.cache.on_no_data(step, source, message)
            case Recall():  # `home_restarted` has already dropped the sender's old copies.
                if not self.lender.is_recalling:  # The sender may be taking over these keys.
                    step.send.append((source, Recalled(source_epoch)))
            case Recalled():
                self.directory.on_recalled(step, source, message)
            case _:
                assert_never(message)

    def _can_hand_over(self, step: Step, version: int) -> bool:
        """Return whether the keys that moved away in member list `version` can be handed over.

        That is the case once this node has adopted the list and all copies that it granted earlier
        are invalid. Until then, handover requests are ignored and the new home retries them.
        """
        return (
            version == self.membership.members.version
            and not (self._suspensions or self.lender.is_recalling or self.replication.is_damaged)
            and step.now_ms >= self.directory.grants_from_ms
        )

    def id_of(self, member: str) -> str:
        """Return a member's `--id`, or its name if this node has not met it."""
        return self.names.get(member, member)

    def format_ids(self, members: Iterable[str]) -> str:
        """Return the sorted IDs of `members`, separated by commas."""
        return ", ".join(sorted(map(self.id_of, members)))

    @property
    def is_copying_keys(self) -> bool:
        """Whether this member may be exporting or importing pages of keys.

        Main memory must not remove tombstones or expired values meanwhile. A removed record could
        neither block the import of an older value nor be exported.
        """
        replication = self.replication
        is_in_copying_view = replication.view.can_copy and replication.is_in_view
        is_handing_over = bool(self.membership.members.previous)
        return is_handing_over or (is_in_copying_view and not replication.is_retired)

    def _on_handover_response(
        self, step: Step, source: str, message: OutcomesResponse | RecordResponse | PageResponse
    ) -> None:
        match message:
            case OutcomesResponse() if self.membership.on_outcomes(step, source, message):
                step.log += self.directory.outcomes.restore(
                    message.applied, message.idempotency_rows
                )
            case RecordResponse(_, key, record) if self.membership.complete_fetch(message):
                self.directory.loaded(step, key, record)
            case PageResponse():
                self.membership.on_page(step, source, message)
            case _:
                pass  # A duplicate response.

    def _on_request(self, step: Step, source: str, source_epoch: int, message: GetS | GetM) -> None:
        if isinstance(message, GetM) and message.epoch != self.epoch:
            step.send.append((source, Hello()))  # The sender will retry with the current epoch.
        elif (
            source not in self.placement.member_set or self.placement.home(message.key) != self._me
        ):
            self.membership.send_member_list(step, source)  # One side has an outdated list.
        elif self.can_serve_as_home(step.now_ms):
            self.directory.on_request(step, source, source_epoch, message)
        elif len(self._waiting_requests) < self.settings.max_deferred:
            self._waiting_requests[source, message.key] = (source_epoch, message)

    def delete_uncached(
        self, step: Step, records: Mapping[str, Record | None]
    ) -> tuple[int, list[str]]:
        """Call `Directory.delete_uncached` if this member can act as the home of all the keys."""
        home = self.placement.home
        can_delete = (
            self.can_serve_as_home(step.now_ms)
            and step.now_ms >= self.directory.grants_from_ms  # No earlier epoch has copies.
            and not (self.membership.members.previous or self.replication.is_retired)
            and all(home(key) == self._me for key in records)
        )
        return self.directory.delete_uncached(step, records) if can_delete else (0, list(records))

    def loaded(self, step: Step, key: str, record: Record | None) -> None:
        """Deliver the record that `Step.load` requested from main memory."""
        entry = self.directory.entries.get(key)
        if self._join_backups and entry is not None and entry.state == "BUSY_LOAD":
            self._join_backups.on_loaded(step, key, record)
        self.directory.loaded(step, key, record)

    def needs_new_epoch(self, members: Members) -> bool:
        """Return whether `members` moves keys, as opposed to only completing a change."""
        moves_keys = bool(members.previous) or members.names != self.membership.members.names
        return moves_keys or bool(self.replication.view.number)

    def prepare_adoption(self, members: Members) -> KeyFilter:
        """Stop replicating, before a member list for which `needs_new_epoch` is true is stored.

        Returns:
            A filter for the keys that main memory must keep. A handover starts from one record of
            each key, so backups and leftovers from earlier lists must be deleted. They would be
            stale if their keys moved here.
        """
        replication = self.replication
        replication.retire()
        self.cache.lease_limit_ms = replication.lease_until_ms
        if members.is_amendment:
            # The handover continues. Only the records that a lost member has taken may be stale.
            home = self.placement.home
            return lambda key: members.has_join_backups or home(key) not in members.lost
        survivors = Placement([*{*self.membership.members.names} - {*members.lost}, self._me])

        def should_keep(key: str) -> bool:
            return replication.holds(key) and survivors.home(key) == self._me

        self.directory.outcomes.retain(should_keep)
        return should_keep

    def adopt(self, step: Step, members: Members, epoch: int) -> None:
        """Switch to the member list from `Step.adopt`.

        The list and `epoch` must already be durable. `epoch` must be new if `needs_new_epoch` is
        true.
        """
        old_members, needs_reset = self.membership.members, self.needs_new_epoch(members)
        self.membership.adopt(step, members)
        old_replication = self.replication
        if needs_reset:
            self.placement = Placement(list(members.names))
            self._incarnation = epoch
        elif self._join_backups:  # The join is complete.
            step.send += self._join_backups.shipper.held_messages()
        self._reset_replication(old_replication.agreement.state)
        if not old_replication.may_have_missed_views:
            self.replication.may_have_missed_views = False
        if needs_reset:
            was_home = self.settings.me in old_members.names
            # Copies that this node or a lost member granted may stay valid for one more lease.
            lease_ms = self.settings.lease_ms
            if old_replication.view.number:
                lease_ms = max(lease_ms, self.settings.member_lease_ms)
            until_ms = max(
                self.directory.grants_from_ms,
                step.now_ms + lease_ms if was_home or members.lost else 0.0,
            )
            holders = {*self._other_members(old_members), *self._other_members(members)}
            self._begin_epoch(step, epoch, until_ms, holders)
        self._start_replication(step, ())

    def _begin_epoch(
        self, step: Step, epoch: int, grants_from_ms: float, possible_holders: Collection[str]
    ) -> None:
        """Drop all copies and directory entries, as a restart would."""
        if epoch <= self.epoch:
            raise InvariantViolation(f"the epoch must increase, but {epoch} follows {self.epoch}")
        self.epoch = self.epochs[self._me] = epoch
        self._waiting_requests.clear()
        self.directory.reset(epoch, grants_from_ms, sorted(possible_holders))
        self.lender.reset(step)
        self.cache.reset(step, self.placement)

    # --- Near caches ---

    def receive_from_client(
        self, step: Step, session_id: int, messages: Iterable[ToLender]
    ) -> None:
        """Handle the messages of a session that `Lender.open` has started."""
        lender = self.lender
        session, was_recalling = lender.sessions.get(session_id), lender.is_recalling
        if session is None:
            return
        self._dismiss_clients_unless_serving(step)
        for message in messages:
            if isinstance(message, Release):
                lender.on_release(step, session, message)
            elif isinstance(message, Borrow):
                if self.placement.home(message.key) == self._me:
                    lender.on_borrow(step, session, message.key)
            elif isinstance(message, Keepalive):
                lender.on_keepalive(step, session, message, self.replication.lease_until_ms)
            else:
                lender.end(step, session)
                break
        if was_recalling:
            self._resume_after_recall(step)

    def receive_for_clients(self, step: Step, message: Message) -> None:
        """Handle a message that the directory has sent to `CLIENTS`."""
        self._dismiss_clients_unless_serving(step)
        self.lender.receive(step, message)

    def _dismiss_clients_unless_serving(self, step: Step) -> None:
        """Keep the lender from starting requests while this member cannot act as a home."""
        if not self.can_serve_as_home(step.now_ms):
            self.lender.dismiss_all(step)

    def _tick_lender(self, step: Step) -> None:
        was_recalling = self.lender.is_recalling
        self._dismiss_clients_unless_serving(step)
        self.lender.tick(step)
        if was_recalling:
            self._resume_after_recall(step)

    def _resume_after_recall(self, step: Step) -> None:
        if not self.lender.is_recalling:
            self._advance_replication(step)
            for home in self.placement.members:  # They ignore a member that reports no term.
                self.cache.resend_requests(step, home)

    # --- Backups and failover ---

    def start(self, step: Step, lease_ms: float = 0.0) -> None:
        """Start to exchange heartbeats. A cluster without backups works without this call.

        Args:
            step: The current step.
            lease_ms: The longest lease that this member may have granted before a restart.
        """
        self._earlier_leases_ms = max(lease_ms, self.settings.member_lease_ms)
        self._start_replication(step, ())

    def _start_replication(self, step: Step, connected: Collection[str]) -> None:
        if self._earlier_leases_ms is not None and not self._suspensions:
            self.replication.start(step, connected, self._earlier_leases_ms)
        self.sync_with_replication(step)

    def suspend(self) -> None:
        """Stop acting as a home, backup or voter, because main memory may be outdated."""
        self._suspensions += 1
        self.replication.stop()

    def resume(self, step: Step, connected: Collection[str] = ()) -> None:
        """Undo one call of `suspend`."""
        self._suspensions -= 1
        self._start_replication(step, connected)

    @property
    def is_suspended(self) -> bool:
        """Whether a call of `suspend` has not been undone."""
        return self._suspensions > 0

    def can_serve_as_home(self, now_ms: float) -> bool:
        """Return whether the directory may start requests now."""
        if self._suspensions or self.lender.is_recalling:
            return False
        return self.replication.can_serve_as_home(now_ms)

    def _on_replication_message(
        self,
        step: Step,
        source: str,
        source_epoch: int,
        message: AnyReplicationMessage,
        is_direct: bool,
    ) -> None:
        replication = self.replication
        if (
            isinstance(message, Heartbeat)
            and message.members_version < self.membership.members.version
        ):
            self.membership.send_member_list(step, source)
        shared_term = replication.shares_term_with(source, source_epoch)
        replication.receive(step, source, source_epoch, message, is_direct=is_direct)
        if not shared_term and replication.shares_term_with(source, source_epoch):
            self.cache.resend_requests(step, source)
        self.sync_with_replication(step)

    def starts_new_term(self, state: ViewState) -> bool:
        """Return whether `view_saved` needs a new epoch for this state."""
        return state.view is not None and state.view.term > self.replication.view.term

    def view_saved(self, step: Step, state: ViewState, epoch: int) -> None:
        """Report that `Step.save_view` is durable, and switch to its view if that is new.

        `epoch` must be durable too, and it must be new if `starts_new_term` is true.
        """
        replication = self.replication
        if not replication.is_running or state.members_version != self.membership.members.version:
            return
        if state.view is not None and state.view.number > replication.view.number:
            self._install(step, state.view, epoch)
        replication.agreement.on_saved(step, state)
        self._advance_replication(step)

    def install_unsaved(self, step: Step, view: View, epoch: int) -> None:
        """Switch to `Replication.unsaved_view`. `epoch` must be new if the view's term is."""
        self._install(step, view, epoch)
        self._advance_replication(step)

    def _install(self, step: Step, view: View, epoch: int) -> None:
        replication, previous = self.replication, self.replication.view
        replication.install(step, view)
        self._apply_view()
        if view.term > previous.term or not previous.number:
            self.lender.recall(step)
        if view.term > previous.term:
            # Peers ignore the requests that are resubmitted below until they have a heartbeat.
            replication.advance(step)
            self._begin_epoch(step, epoch, 0.0, ())
        elif not previous.number:
            self.cache.limit_existing_leases()

    def restart(self, step: Step, epoch: int, state: ViewState) -> None:
        """Continue from `state` as a new process.

        The machine must be suspended, and `epoch` must be new and durable.
        """
        self._incarnation = epoch
        self.placement = Placement(list(self.membership.members.names))
        self._reset_replication(state)
        until_ms = max(self.directory.grants_from_ms, step.now_ms + self.settings.lease_ms)
        self._begin_epoch(step, epoch, until_ms, self._other_members(self.membership.members))

    def set_link_error(self, step: Step, name: str, reason: str) -> None:
        """Report why there is no connection to member `name`, or "" if there is one again."""
        if reason:
            self._link_errors[name] = reason
        else:
            self._link_errors.pop(name, None)
        self.sync_with_replication(step)

    def _advance_replication(self, step: Step) -> None:
        self.replication.advance(step)
        self.sync_with_replication(step)

    def sync_with_replication(self, step: Step) -> None:
        """Apply a change of the member lease or of the members' health to waiting calls."""
        replication = self.replication
        self.cache.lease_limit_ms = replication.lease_until_ms
        refusals = replication.refusals(step.now_ms)
        # With backups, calls wait for the failover instead of failing with the connection.
        if (self._link_errors or self.held_members) and not replication.view.has_backups:
            refusals |= self._refusals_for_link_errors()
        self.cache.set_unreachable(step, refusals)
        if self._waiting_requests and self.can_serve_as_home(step.now_ms):
            requests, self._waiting_requests = self._waiting_requests, {}
            for (source, _), (source_epoch, message) in requests.items():
                self._on_request(step, source, source_epoch, message)

    def _refusals_for_link_errors(self) -> dict[str, str]:
        """Return the homes that cannot serve because connections fail, each with a reason."""
        errors, names = {**self.held_members, **self._link_errors}, self.membership.members.names
        refusals = {name: f"{HOME_UNRESPONSIVE}: {reason}" for name, reason in errors.items()}
        reasons = [errors[name] for name in names if name in errors]
        if self.replication.awaits_first_majority and len(names) - len(reasons) <= len(names) // 2:
            return dict.fromkeys(names, f"{NO_MAJORITY}: {', '.join(reasons)}")
        return refusals

    def finish(self, step: Step) -> None:
        """Complete `step` after its last input. Its effects must not be executed before this."""
        if self.replication.view.number:
            self.replication.finish(step, self.epoch)
        elif self._join_backups:
            self._join_backups.finish(step)

    # --- Timers and shutdown ---

    def tick(self, step: Step) -> None:
        """Run the timers that are due at `step.now_ms`."""
        if step.now_ms >= self.replication.next_tick_ms:
            self._advance_replication(step)
        if step.now_ms >= self.lender.next_tick_ms():
            self._tick_lender(step)
        self.cache.tick(step)
        self.directory.tick(step)
        if self._join_backups:
            self._join_backups.shipper.tick(step)
        if self._suspensions:  # This directory must neither take keys nor complete a handover.
            return
        # An old home may have to wait for a lease before it hands over. Give up shortly before the
        # call's own deadline, so that the error names the old home.
        timeout_ms = self.settings.call_timeout_ms - self.settings.store_timeout_ms
        for key in self.membership.tick(step, timeout_ms):
            source = self.membership.old_home_of(key)
            self.directory.load_failed(step, key, f"{source} has not handed over the key")

    def on_time_jump(self, step: Step) -> None:
        """Apply a forward jump of cluster time to the copies, whose TTLs run on local clocks.

        The node shortens the TTLs of its own copies, and dismisses its clients' near caches.
        """
        self.cache.shorten_ttls(step)
        self.lender.dismiss_all(step)

    def next_tick_ms(self) -> float:
        """Return the latest time for the next `tick`, or infinity if no timer is running."""
        return min(
            self.cache.next_tick_ms(),
            self.directory.next_tick_ms(),
            self.lender.next_tick_ms(),
            float("inf") if self._suspensions else self.membership.next_tick_ms(),
            self.replication.next_tick_ms,
        )
