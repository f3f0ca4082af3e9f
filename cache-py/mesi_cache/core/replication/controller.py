"""One member's part in keeping a backup of every key, and in failing over to it.

`core/view.py` defines the terms. This module connects the parts:

    detector.py    Which members are running, from their heartbeats.
    planner.py     Which view should come next.
    agreement.py   Paxos, which makes all members see the same sequence of views.
    backoff.py     When a member proposes a view.
    leases.py      When a view takes effect.
    shipping.py    Sending each write to the key's backup before it is acknowledged.
    disk_health.py When a member leaves its keys to the others because of its disk.
    copying.py     Giving a key a new backup, or returning it to a member that has restarted.

A cluster with one copy of each key stays in view 0, where none of this is active.

The cluster leaves view 0 when all members are configured for two copies. The voters of a sequence
of views never change, so a membership change ends the sequence, and new backups are created
afterward.
"""

from collections.abc import Collection, Mapping
from functools import partial

from msgspec.structs import replace

from mesi_cache.core.directory.controller import Directory
from mesi_cache.core.directory.outcomes import KeyFilter
from mesi_cache.core.members import Members
from mesi_cache.core.messages import Relay, Replicate
from mesi_cache.core.near.lender import Lender
from mesi_cache.core.outcome_pages import OutcomeCursor
from mesi_cache.core.replication.agreement import Agreement
from mesi_cache.core.replication.backoff import ProposalBackoff
from mesi_cache.core.replication.copying import KeyCopy
from mesi_cache.core.replication.detector import FailureDetector
from mesi_cache.core.replication.leases import MemberLeases
from mesi_cache.core.replication.planner import is_stable, plan_last_view, plan_view
from mesi_cache.core.replication.shipping import LogShipper
from mesi_cache.core.replication_messages import (
    Accept,
    Accepted,
    AnyReplicationMessage,
    CopyComplete,
    CopyMessage,
    CopyOutcomes,
    CopyPage,
    CopyRequest,
    CopyStage,
    DiskStatus,
    Heartbeat,
    LeaseGrant,
    Prepare,
    Promise,
    Replicated,
    ViewChosen,
    Withdrawal,
)
from mesi_cache.core.sequence import first_sequence
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import NEVER, Step
from mesi_cache.core.view import COPIES, MIN_MEMBERS, View, ViewPlacement, first_view
from mesi_cache.core.view_state import LossKind, ViewState

NO_TERM = -1
COPY_RESEND_FACTOR = 3  # Reading a page takes longer than responding to other messages.
NO_MAJORITY = "This node cannot reach a majority of the members"
NO_HOLDER = "Both the key's home and its backup are down"


class Replication:
    """The replication state of one process under one member list.

    Attributes:
        view: The installed view. Its number never decreases, and `agreement` may already know a
            later one. It is durable, unless it came from `unsaved_view`.
        placement: The roles of the members in that view.
        successor: A member list that this member should get agreed, or None. The caller sets it.
        is_running: Whether messages are handled. It is false before `start`, after `stop`, and
            always for a non-member or a cluster that is too small for backups.
        is_retired: Whether the member list is being replaced. See `retire`.
        is_leaving: Whether the other members should take over this member's keys, because it stops.
        withdrawal: Why they should do so while this member keeps running. It can end again.
        waiting_members: The running peers whose directories are not intact, each with a
            description. The caller sets it.
        disk: The latest measurement of that disk, or None if there is none yet.
        may_have_missed_views: Whether this member is in view 0 but cannot rule out that the
            cluster has a later view. It serves no key meanwhile. It is false in every other view.
        is_damaged: Whether this member has set its files aside, and no view has listed it since as
            a member that holds nothing. It acts neither as a holder nor as a learner meanwhile.
        has_obsolete_keys: Whether main memory may have keys that this member neither holds nor has
            copied in the installed view. It is false in view 0, and once `Step.prune` is complete.
        next_tick_ms: When `advance` must run next, or `NEVER` if no timer is needed.
    """

    def __init__(
        self,
        settings: Settings,
        members: Members,
        incarnation: int,
        state: ViewState,
        directory: Directory,
        lender: Lender,
    ) -> None:
        """Initialize from the stored `state`. No message is sent or handled until `start`."""
        if state.members_version != members.version:
            state = state.without_votes(members.version)
        me = self._me = settings.me
        self._settings = settings
        self._members = members
        self._incarnation = incarnation
        self._directory = directory
        # The leases of clients rely on this member's lease. While the lender recalls their copies,
        # this member therefore neither gives up that lease nor votes for those of a later term.
        self._lender = lender
        self._peers = [name for name in members.names if name != me]
        self.view = state.view or first_view(members)
        self.placement = ViewPlacement(members, self.view)
        self.agreement = Agreement(me, members, state, settings.resend_ms)
        self.detector = FailureDetector(me, self._peers, settings.member_lease_ms)
        self.leases = MemberLeases(self._peers, self.view.term, settings.member_lease_ms)
        self.shipper = LogShipper(
            me, members.version, first_sequence(incarnation), settings.resend_ms
        )
        self.copy = self._new_copy()
        self.successor: Members | None = None
        self.is_leaving = False
        self.withdrawal = Withdrawal.NONE
        self.waiting_members: Mapping[str, str] = {}
        self.disk: DiskStatus | None = None
        self.is_running = False
        self.is_retired = False
        self.is_damaged = state.loss is not None and state.loss.kind is LossKind.DAMAGE
        self.has_obsolete_keys = bool(self.view.number)
        self._is_eligible = len(members.names) >= MIN_MEMBERS and me in members.names
        # A member in view 0 may have lost the disk on which it stored a later view.
        self.may_have_missed_views = (
            self._is_eligible and not self.view.number and (self._wants_backups or state.is_blank)
        )
        # The peers that were connected at `start`. Each must report its view or fall silent before
        # `may_have_missed_views` is cleared.
        self._awaited_peers: set[str] = set()
        # The epoch of each peer that has reported the current term. Coherence messages from any
        # other peer or epoch are ignored. A new term empties it.
        self._peers_in_term: dict[str, int] = {}
        # The last batch of each home that is logged here, or no entry for none. It never decreases.
        self._logged_index: dict[str, int] = {}
        self._stage = CopyStage.COPYING  # This home's progress. Each view starts it again.
        # Whether this home starts no requests because keys are about to move. It is set only from
        # the stage COPIED on, and stays set until the next view.
        self._is_draining = False
        # Whether any heartbeat has a `write_block_reason`. It saves a lookup for each write.
        self._is_any_peer_blocked = False
        self._last_heartbeat: Heartbeat | None = None  # The latest one sent to all peers, if any.
        self._relays: dict[str, str] = {}  # Peer without a direct link -> the member in between.
        self._backoff = ProposalBackoff(settings.resend_ms)  # Each view starts a new one.
        self._heartbeat_at_ms = 0.0  # When a heartbeat is due even if the status is unchanged.
        # Whether the last `advance` found all links up, and no reason for another view.
        self._is_steady = False
        self.next_tick_ms = NEVER

    def _new_copy(self) -> KeyCopy:
        resend_ms = COPY_RESEND_FACTOR * self._settings.resend_ms
        return KeyCopy(self._me, self._members.version, self.view, resend_ms)

    def start(self, step: Step, connected: Collection[str], earlier_leases_ms: float) -> None:
        """Start to take part.

        Args:
            step: The current step.
            connected: The peers that are known to be running. A member in view 0 waits for their
                status before it serves.
            earlier_leases_ms: How long the leases that were granted before a restart may last.
        """
        self.is_running = self._is_eligible
        self._awaited_peers = {*connected} & {*self._peers}
        self.leases.assume_granted(step.now_ms + earlier_leases_ms)
        if self.view.successor is not None:
            step.adopt = self.view.successor
        self.advance(step)

    def stop(self) -> None:
        """Stop voting, serving and storing writes, because this state is about to be replaced."""
        self.is_running, self.next_tick_ms = False, NEVER

    def retire(self) -> None:
        """Continue with one copy of each key, until the next member list has been adopted.

        No further view can be chosen, so no key can fail over, and leases are no longer needed.
        """
        self.stop()
        self.is_retired = True

    def greet(self, step: Step, name: str) -> None:
        """Send a heartbeat to a newly connected member, without waiting for the next interval."""
        if self.is_running and self.is_active:
            step.send.append((name, self._heartbeat(step.now_ms)))

    def leave(self, step: Step) -> None:
        """Request that the other members take over this member's keys."""
        self.is_leaving = True
        self.agreement.abandon_round()  # The proposal may rely on this member to take over keys.
        self.advance(step)

    def report_disk(self, step: Step, disk: DiskStatus, withdrawal: Withdrawal) -> None:
        """Announce the state of the disk, and whether this member withdraws because of it."""
        self.disk, self.withdrawal = disk, withdrawal
        self.advance(step)

    # --- Status ---

    @property
    def unsaved_view(self) -> View | None:
        """The chosen view that this withdrawn member may install before it is durable, if any.

        In such a view the member stores no key, so it has nothing to remember. By installing the
        view, it gives up its lease and can serve its clients although its disk does not respond.

        Two rules make this safe after a crash. The member grants no lease to a peer until the term
        is durable, and takes its new epoch from the spare ones that every restart skips.
        """
        view = self.agreement.state.view
        if not (self.withdrawal and self.is_running) or view is None or view.successor:
            return None
        has_role = self._me in view.running or self._me in view.homes
        return view if view.number > self.view.number and not has_role else None

    def is_current(self, view_number: int) -> bool:
        """Return whether work that was requested in the view with this number is still needed."""
        return self.is_running and view_number == self.view.number

    def must_agree_on(self, successor: Members) -> bool:
        """Return whether a view must decide the switch to the member list `successor`.

        Once a majority has been declared lost, no view can be chosen, so none can conflict with it.
        """
        remaining = {*self._members.names} - {*successor.lost}
        return bool(self.view.number) and len(remaining) > len(self._members.names) // 2

    def leaving_members(self) -> set[str]:
        """Return the members that have announced that they are shutting down."""
        leaving = {name for name, status in self.detector.heartbeats.items() if status.is_leaving}
        return leaving | {self._me} if self.is_leaving else leaving

    def damaged_homes(self, now_ms: float) -> list[str]:
        """Return the running homes that have found damage in their databases."""
        heartbeats = self.detector.live_heartbeats(now_ms)
        withdrawals = {name: status.withdrawal for name, status in heartbeats.items()}
        withdrawals[self._me] = self.withdrawal
        return [name for name in self.view.homes if withdrawals.get(name) is Withdrawal.DAMAGE]

    def is_handing_over(self, now_ms: float, connected: Collection[str]) -> bool:
        """Return whether the other members are expected to take over this member's keys soon."""
        if not (self.is_running and self.view.number and self.is_in_view):
            return False
        staying = ({*connected} & {*self.detector.live_heartbeats(now_ms)}) - self.leaving_members()
        can_settle = self.view.is_settled or self.view.can_copy
        return can_settle and len(staying) > len(self._members.names) // 2

    @property
    def _wants_backups(self) -> bool:
        return self._is_eligible and self._settings.copies == COPIES

    @property
    def awaits_first_majority(self) -> bool:
        """Whether this member cannot serve until a majority has reported view 0."""
        return self.may_have_missed_views and self._wants_backups

    @property
    def is_in_view(self) -> bool:
        """Whether the view lists this process, as opposed to an earlier one of this member."""
        return self._is_listed and not self.is_damaged

    @property
    def _is_listed(self) -> bool:
        return self.view.running.get(self._me) == self._incarnation

    @property
    def is_beyond_repair(self) -> bool:
        """Whether this member is damaged, but the view makes it the only holder of some keys."""
        return self.is_damaged and self._is_listed

    @property
    def lease_until_ms(self) -> float:
        """The time until which this member may serve cached copies."""
        return self.leases.until_ms if self.view.number and not self.is_retired else NEVER

    def can_serve_as_home(self, now_ms: float) -> bool:
        """Return whether the directory may start requests now."""
        if not self.view.number:
            return not (self.may_have_missed_views or self.is_damaged)
        if self.is_retired:
            return self.is_in_view
        return (
            now_ms < self.leases.until_ms
            and self.is_running
            and not self._is_draining
            and self.is_in_view
        )

    def may_have_old_requests(self, now_ms: float) -> bool:
        """Return whether a client's request may have waited in a socket for a very long time.

        The client may have canceled such a write so long ago that its home no longer rejects it.
        """
        return self.is_active and self.detector.is_after_long_pause(now_ms)

    def shares_term_with(self, source: str, epoch: int) -> bool:
        """Return whether coherence messages from that epoch belong to the current term."""
        return (
            not self.view.term
            or source == self._me
            or self.is_retired
            or self._peers_in_term.get(source) == epoch
        )

    def expects_first_view(self, now_ms: float) -> bool:
        """Return whether the cluster is about to start creating backups."""
        if self.view.number or not self.is_running:
            return False
        return plan_view(self._members, self.view, self._statuses(now_ms)) is not None

    def refusals(self, now_ms: float) -> dict[str, str]:
        """Return the homes for which calls should fail instead of waiting, each with a reason."""
        if not self.is_running or not (self.view.number or self.awaits_first_majority):
            return {}
        silent = self.detector.silent_peers(now_ms, self._settings.isolation_ms)
        if not silent:
            return {}
        if len(silent) > len(self._peers) // 2:
            return dict.fromkeys(self._members.names, NO_MAJORITY)
        absent = [name for name in self.view.homes if name not in self.view.running]
        return {name: NO_HOLDER for name in absent if name in silent and self.view.has_backups}

    def follower_block_reason(self, key: str) -> str:
        """Return why the backup or a learner of `key` cannot log a value, or "" if all can."""
        if not self._is_any_peer_blocked:
            return ""
        holders, learners = self.placement.roles(key)
        for name in (*holders[1:], *learners):
            status = self.detector.heartbeats.get(name)
            if status is not None and status.write_block_reason:
                # The sender has worded the reason for the keys whose home it is.
                reason = status.write_block_reason.removesuffix(" at the key's home")
                return f"The key's backup is rejecting writes: {reason}"
        return ""

    def _may_vote(self) -> bool:
        """Return whether this member's votes and lease grants can be relied on.

        A blank member may have forgotten a later view or a vote. That is harmless once it knows
        that no peer has a later view, because the peers have then discarded its earlier votes.
        """
        if not self.agreement.state.is_blank or self.is_in_view:
            return True
        heartbeats = self.detector.heartbeats
        return all(
            name in heartbeats and heartbeats[name].view_number <= self.view.number
            for name in self._peers
        )

    def _statuses(self, now_ms: float) -> dict[str, Heartbeat]:
        return {**self.detector.live_heartbeats(now_ms), self._me: self._heartbeat(now_ms)}

    def _heartbeat(self, now_ms: float) -> Heartbeat:
        state = self.agreement.state
        is_incomplete = state.is_blank or not self._settings.is_durable
        loss = state.loss if self._settings.is_durable else None
        return Heartbeat(
            self._members.version,
            self.view.number,
            NO_TERM if self._lender.is_recalling else self.view.term,
            self._incarnation,
            now_ms,
            self._settings.copies,
            self._stage,
            self.detector.direct_peers(now_ms),
            self.detector.silent_peers(now_ms),
            self.is_leaving or bool(self.withdrawal),
            is_incomplete or (loss is not None and loss.kind is not LossKind.POWER_FAILURE),
            self._directory.write_block_reason,
            self.is_active,
            loss.log_bytes if loss else 0,
            self.disk,
            Withdrawal.NONE if self.is_leaving else self.withdrawal,
            self._settings.last_write_us,
        )

    # --- Messages ---

    def on_replicate(self, step: Step, home: str, home_epoch: int, batch: Replicate) -> None:
        """Log a home's writes if all of its earlier ones are logged, and confirm them."""
        if not (self._is_for_this_view(batch) and self.is_in_view):
            return  # The home resends its batches once both sides are in the same view.
        logged_index = self._logged_index.get(home, 0)
        if batch.previous <= logged_index < batch.index:
            logged_index = self._logged_index[home] = batch.index
            self._directory.outcomes.record(step, batch.entries)
            step.replicated += batch.entries
            for target, response in batch.responses:
                step.send.append((target, Relay(home, home_epoch, target, response)))
        step.send.append((home, Replicated(batch.members_version, batch.view_number, logged_index)))

    def on_replicated(self, step: Step, follower: str, confirmation: Replicated) -> None:
        """Release the responses that waited for this confirmation."""
        if self._is_for_this_view(confirmation):
            self.shipper.on_confirmed(step, follower, confirmation.index)
            if self._is_draining:
                self.advance(step)

    def _is_for_this_view(self, message: Replicate | Replicated) -> bool:
        return (
            self.is_running
            and message.view_number == self.view.number
            and message.members_version == self._members.version
        )

    def receive(
        self,
        step: Step,
        source: str,
        epoch: int,
        message: AnyReplicationMessage,
        *,
        is_direct: bool,
    ) -> None:
        """Handle any other message. `is_direct` is false if it came through a relay."""
        if message.members_version != self._members.version or not self.is_running:
            return
        is_renewal = is_direct and self._only_renews_lease(source, message, step.now_ms)
        self.detector.note_running(step.now_ms)
        self.detector.note_contact(source, step.now_ms)
        match message:
            case Heartbeat():
                self._on_heartbeat(step, source, epoch, message, is_direct=is_direct)
            case LeaseGrant() if message.incarnation == self._incarnation:
                self.leases.on_grant(source, message)
            case ViewChosen(_, view):
                self.agreement.learn(step, view)
            case Prepare() | Promise() | Accept() | Accepted() if self._may_vote():
                self.agreement.receive(step, source, message)
            case CopyRequest() | CopyOutcomes() | CopyPage() | CopyComplete():
                if message.view_number == self.view.number and self.is_in_view:
                    self._on_copy_message(step, source, message)
            case _:
                pass
        if is_renewal:
            self._grant_leases(step)
        else:
            self.advance(step)

    def _only_renews_lease(
        self, source: str, message: AnyReplicationMessage, now_ms: float
    ) -> bool:
        """Return whether `message` can affect nothing but the leases.

        Most messages between idle members are of this kind. `advance` examines all peers, so
        running it for each of them would make a member's idle work quadratic in their number.
        """
        if not (self._is_steady and self.detector.is_full_mesh(now_ms)):
            return False
        if isinstance(message, Heartbeat):
            previous = self.detector.heartbeats[source]
            return previous == replace(message, sent_ms=previous.sent_ms)
        return isinstance(message, LeaseGrant)

    def _on_heartbeat(
        self, step: Step, source: str, epoch: int, heartbeat: Heartbeat, *, is_direct: bool
    ) -> None:
        previous = self.detector.heartbeats.get(source)
        if not self.detector.on_heartbeat(source, heartbeat, step.now_ms, is_direct=is_direct):
            return
        is_new_process = previous is None or previous.incarnation != heartbeat.incarnation
        if is_new_process:
            self.agreement.abandon_round()  # The peer may have lost its vote with its disk.
        elif heartbeat.is_leaving and previous is not None and not previous.is_leaving:
            self.agreement.abandon_round()  # The proposal may rely on that peer to take over keys.
        if heartbeat.view_number > 1 and not self.view.number:
            self.may_have_missed_views = True
        if heartbeat.term == self.view.term:
            self._peers_in_term[source] = epoch
        self.leases.on_heartbeat(source, heartbeat)
        if heartbeat.write_block_reason or self._is_any_peer_blocked:
            statuses = self.detector.heartbeats.values()
            self._is_any_peer_blocked = any(status.write_block_reason for status in statuses)
        chosen = self.agreement.state.view
        if chosen is not None and heartbeat.view_number < chosen.number:
            step.send.append((source, ViewChosen(self._members.version, chosen)))
        has_advanced = previous is None or previous.view_number < heartbeat.view_number
        if heartbeat.view_number == self.view.number and has_advanced:
            # The peer has ignored whatever this member sent before it reached this view.
            self.shipper.resend(step, source)
            self.copy.on_home_ready(step, source)
        if is_new_process or has_advanced or (heartbeat.is_periodic and not self.is_active):
            step.send.append((source, self._heartbeat(step.now_ms)))

    def _on_copy_message(self, step: Step, source: str, message: CopyMessage) -> None:
        match message:
            case CopyRequest(version, number, None, OutcomeCursor() as after):
                self.shipper.learners.add(source)
                export = partial(self._directory.outcomes.export, self.keys_for(source))
                page = self.copy.outcomes.read_page(source, after, self._incarnation, export)
                step.send.append((source, CopyOutcomes(version, number, *page)))
            case CopyRequest():
                step.copy_out.append((source, message))
            case CopyOutcomes(_, _, applied, idempotency_rows):
                if self.copy.on_outcomes(step, source, message):
                    step.replicated += self._directory.outcomes.restore(applied, idempotency_rows)
            case CopyPage():
                self.copy.on_page(step, source, message)
            case CopyComplete():
                self.copy.on_complete(source, self.shipper)

    # --- Views ---

    def install(self, step: Step, view: View) -> None:
        """Switch to a view that is stored durably, or to `unsaved_view`."""
        is_new_term = view.term != self.view.term
        # A settled view takes keys from this member only for a new member of the base. Any other
        # view leaves an intact member the keys that it held, but not those that it was copying.
        loses_keys = self.copy.has_requested_keys
        if view.is_settled:
            loses_keys = not {*view.base} <= {*self.view.base}
        is_next_view = self.is_in_view and view.number == self.view.number + 1
        keeps_all_keys = is_next_view and self._me in view.intact and not loses_keys
        self.has_obsolete_keys |= not keeps_all_keys
        self.view, self.placement = view, ViewPlacement(self._members, view)
        self.may_have_missed_views = False
        if view.successor is not None:
            step.adopt = view.successor
            return
        if is_new_term:
            self.leases.start_term(view.term)
            self._peers_in_term.clear()
        self._stage, self._is_draining, self.copy = CopyStage.COPYING, False, self._new_copy()
        self._backoff = ProposalBackoff(self._settings.resend_ms)
        self.shipper.start_view(step, view.number, self.placement, is_new_term=is_new_term)
        if self._is_listed and self._me not in view.homes:
            self.is_damaged = False
        if not self.is_in_view:
            return
        state = self.agreement.state
        if state.is_blank or state.loss is not None:
            self.agreement.update(step, replace(state, is_blank=False, loss=None))
        if not keeps_all_keys:  # Hashing the key of every outcome would delay the failover.
            self._directory.outcomes.retain(self.holds)
        # While a home is down, a failed member's old records may be the last ones of their keys.
        if view.can_copy or self._me in view.intact:
            step.prune = view.number
        if view.can_copy and not view.may_learn(self._me):
            self.copy.begin(step)  # This only reports completion, so obsolete keys do not matter.

    def holds(self, key: str) -> bool:
        """Return whether this member is the home or the backup of `key`."""
        return self._me in self.placement.holders(key)

    def keys_for(self, learner: str) -> KeyFilter:
        """Return a filter for the keys that `learner` must copy from this home in this view."""
        me, roles = self._me, self.placement.roles

        def is_needed(key: str) -> bool:
            holders, learners = roles(key)
            return holders[0] == me and learner in learners

        return is_needed

    def pruned(self, step: Step, view_number: int) -> None:
        """Start to copy keys, now that the request in `Step.prune` is complete."""
        if self.is_current(view_number):
            self.has_obsolete_keys = False
            if self.view.can_copy:
                self.copy.begin(step)

    def page_stored(self, step: Step, source: str, page: CopyPage) -> None:
        """Continue to copy keys, now that a page from `Step.copy_in` is stored."""
        if self.is_current(page.view_number):
            self.copy.page_stored(step, source, page)

    # --- Progress ---

    @property
    def is_active(self) -> bool:
        """Whether this member has or awaits a view with backups, and so sends heartbeats."""
        return bool(self.view.number) or self._wants_backups or self.may_have_missed_views

    def advance(self, step: Step) -> None:
        """Do whatever the latest messages or the passage of time make possible."""
        if not self.is_running:
            return
        now_ms, self._is_steady = step.now_ms, False
        self.detector.note_running(now_ms)
        if self.view.number:
            self._relays = self.detector.relays(now_ms)
            self.shipper.may_forward = (
                not self._settings.syncs_writes and self.detector.is_fully_connected(now_ms)
            )
            self._advance_stage(step)
        if self.is_active:
            self._send_heartbeats(step)
        is_granting = self._grant_leases(step)
        if not self.is_active:
            self.next_tick_ms = NEVER
            return
        if self.may_have_missed_views:
            self._check_for_missed_views(now_ms)
        propose_at_ms = self._propose(step)
        self.agreement.resend(step)
        self.shipper.tick(step)
        self.copy.tick(step)
        self.next_tick_ms = min(
            self._heartbeat_at_ms,
            now_ms + self._settings.resend_ms,
            self.detector.next_silence_ms(now_ms),
            self.leases.next_tick_ms() if is_granting else NEVER,
            propose_at_ms,
        )

    def _grant_leases(self, step: Step) -> bool:
        """Grant the requested leases if this member may do so, and return whether it may."""
        if is_granting := self._may_vote() and not self._lender.is_recalling:
            self.leases.grant(step, is_term_durable=self.agreement.saved_term >= self.view.term)
        return is_granting

    def _check_for_missed_views(self, now_ms: float) -> None:
        """Start to serve in view 0 once the peers have reported that they are in view 0 too.

        Every connected peer must have reported. A member that is configured for backups also waits
        for a majority. On its own, it cannot distinguish a first start from a lost disk, and after
        a lost disk the returning peers would discard the writes that it has acknowledged.
        """
        statuses = self._statuses(now_ms)
        awaited = self._awaited_peers - {*statuses, *self.detector.silent_peers(now_ms)}
        lacks_majority = self._wants_backups and len(statuses) <= len(self._members.names) // 2
        has_views = any(status.view_number for status in statuses.values())
        if not (awaited or lacks_majority or has_views or self.agreement.chosen_number):
            self.may_have_missed_views = False

    def _advance_stage(self, step: Step) -> None:
        view = self.view
        if not view.can_copy or not self.is_in_view or self._me not in view.homes:
            return
        if self._lender.is_recalling:  # No member lease limits the clients' leases from view 0.
            return
        if self._stage is CopyStage.COPYING and self.copy.is_copied(self.shipper):
            self._stage = CopyStage.COPIED
        if self._stage is not CopyStage.COPIED or not view.settling_moves_homes:
            return
        # A key may move only while its old and its new holders have exactly the same writes. Stop
        # serving for that as late as possible, when all other homes are ready too.
        heartbeats = self.detector.heartbeats
        self._is_draining = self._is_draining or all(
            name in heartbeats
            and heartbeats[name].view_number == view.number
            and heartbeats[name].stage >= CopyStage.COPIED
            for name in view.homes
            if name != self._me
        )
        # The writes of this step reach the shipper only in `finish`.
        is_confirmed = self.shipper.is_drained and not step.log
        if self._is_draining and is_confirmed and self._directory.is_idle():
            self._stage = CopyStage.DRAINED

    def _send_heartbeats(self, step: Step) -> None:
        """Send a heartbeat to every peer if one is due or this member's status has changed."""
        heartbeat, last = self._heartbeat(step.now_ms), self._last_heartbeat
        is_unchanged = last is not None and replace(last, sent_ms=step.now_ms) == heartbeat
        if is_unchanged and step.now_ms < self._heartbeat_at_ms:
            return
        self._last_heartbeat = heartbeat
        self._heartbeat_at_ms = step.now_ms + self.detector.interval_ms
        step.send += [(name, heartbeat) for name in self._peers]

    def _propose(self, step: Step) -> float:
        """Propose the next view if that is due. Return when it will be due, or `NEVER`."""
        agreement = self.agreement
        self._backoff.observe(
            step.now_ms, is_proposing=agreement.is_proposing, is_saving=agreement.is_saving
        )
        is_superseded = agreement.chosen_number != self.view.number or self.view.successor
        if agreement.is_proposing or is_superseded:
            return NEVER
        statuses = self._statuses(step.now_ms)
        if self.successor is None and is_stable(self._members, self.view, statuses):
            self._backoff.cancel()
            self._is_steady = self.detector.is_full_mesh(step.now_ms)
            return NEVER
        view = None
        if self._may_vote():
            view = plan_view(self._members, self.view, statuses, self.waiting_members)
        # A withdrawn member comes last, because it may be unable to store its own promise.
        rank = sorted(statuses, key=lambda name: (statuses[name].is_leaving, name)).index(self._me)
        if self.successor is not None and step.now_ms < self.leases.until_ms:
            last_view = plan_last_view(self._members, self.view, statuses, self.successor)
            view, rank = (last_view, 0) if last_view else (view, rank)
        if view is None or any(
            status.view_number > self.view.number for status in statuses.values()
        ):
            self._backoff.cancel()
            return NEVER
        propose_at_ms = self._backoff.schedule(step.now_ms, rank, agreement.highest_round)
        if step.now_ms < propose_at_ms:
            return propose_at_ms
        agreement.propose(step, view)
        return NEVER

    # --- Output ---

    def finish(self, step: Step, epoch: int) -> None:
        """Replicate the writes of `step`, and route its messages around broken links."""
        if (step.log or (step.send and self.shipper.unconfirmed)) and not self.is_retired:
            self.shipper.ship(step, self.placement.roles)
        step.log += step.replicated
        step.send += step.confirmed
        if not self._relays:
            return
        messages, step.send = step.send, []
        for target, message in messages:
            relay = None if isinstance(message, Relay) else self._relays.get(target)
            if relay is not None:
                step.send.append((relay, Relay(self._me, epoch, target, message)))
            if relay is None or isinstance(message, Heartbeat):  # Heartbeats probe the direct link.
                step.send.append((target, message))
