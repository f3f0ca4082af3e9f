"""The home's side of the near cache.

To the directory, all clients together are a single sharer named `CLIENTS`. The lender requests that
sharer's copy with an ordinary GetS, and passes the value on to any number of clients. It returns
the copy only when each of them has released the value or has lost its lease. Writes, deletes,
expiry and eviction thus wait for the clients without any rule of their own.

A broken connection does not end a session, because a proxy may have closed it. Only a `Goodbye` or
the end of the lease does. No lease extends further than one lease beyond an unanswered `Revoke`, or
beyond the home's member lease.

Members treat a new epoch or term as proof that a node's copies are gone, which is not true of its
clients' copies. Until their sessions have ended, the node therefore serves no key, hands over none,
grants no member lease, and reports no term in its heartbeats.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from enum import Enum, auto

from mesi_cache.core.counters import Counters
from mesi_cache.core.directory.controller import Directory
from mesi_cache.core.messages import CLIENTS, GetS, Grant, Inv, Message, NoData
from mesi_cache.core.near.delay_budget import FREE_DELAY_MS, DelayBudget
from mesi_cache.core.near_messages import (
    MAX_COPY_BYTES,
    MAX_LEASE_MS,
    Dismiss,
    Keepalive,
    Lease,
    Lend,
    Release,
    Revoke,
)
from mesi_cache.core.records import ABSENT, Record
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import NEVER, Step

MAX_SESSIONS = 2_000
MAX_LOANS = 100_000
MAX_LOAN_BYTES = 256 << 20
MAX_COPIES = 1_000_000
CLEANUP_BATCH = 500  # Copies of ended sessions to remove per tick, so that no request waits long.


@dataclass(slots=True, eq=False)
class ClientSession:
    """The home's record of one client's connection. It outlives a connection that breaks."""

    id: int
    account: str  # See `delay_budget.py`.
    until_ms: float  # The client serves no copy after this time. It never decreases.
    renewed_ms: float = 0.0  # When the latest `Lease` was sent. A client requests one first.
    # Exactly the keys whose loans list this session as holder.
    keys: dict[str, None] = field(default_factory=dict)
    # Unreleased key -> time of its `Revoke`, oldest first.
    revoked: dict[str, float] = field(default_factory=dict)


class LoanState(Enum):
    """The stage of a loan."""

    REQUESTED = auto()  # The directory has not granted the value yet, so there is no holder.
    SHARED = auto()  # There is at least one holder, and further clients get the value immediately.
    INVALIDATED = auto()  # A write waits until all holders have released the value.
    EVICTED = auto()  # The value is being revoked to make room, and is not requested again.


@dataclass(slots=True, eq=False)
class Loan:
    """One shared copy from the directory, and the clients that hold or await its value."""

    request_id: int  # A grant for any other request is obsolete.
    requested_ms: float
    waiting: dict[int, ClientSession]  # The sessions that get the next granted value.
    state: LoanState = LoanState.REQUESTED
    record: Record = ABSENT  # The granted record, once there is one.
    holders: dict[int, ClientSession] = field(default_factory=dict)


class Lender:
    """The copies that clients hold of this home's keys.

    Attributes:
        sessions: The sessions whose clients may be serving copies, by ID.
        loans: The loan of each key, least recently used first.
        copy_count: The number of holders of all loans.
        earlier_leases_until_ms: When the last lease that an earlier process may have granted
            expires. It is 0 from the next tick on, and if there is no such lease.
    """

    def __init__(self, settings: Settings, directory: Directory, counts: Counters) -> None:
        self._lease_ms = min(settings.lease_ms, MAX_LEASE_MS)
        self._resend_ms = settings.resend_ms
        self._directory = directory
        self._counts = counts
        self._budget = DelayBudget()
        self.sessions: dict[int, ClientSession] = {}
        self.loans: OrderedDict[str, Loan] = OrderedDict()
        self.copy_count = 0
        self.earlier_leases_until_ms = 0.0
        self._loan_bytes = 0
        self._last_id = 0  # Of sessions and of requests to the directory.
        # The sessions that have not been dismissed. Only these get further copies and leases.
        self._open: dict[int, ClientSession] = {}
        self._recalled: set[int] = set()  # The sessions that `recall` is still waiting for.
        self._ended: list[ClientSession] = []  # Ended sessions that loans may still list.
        self._expire_at_ms = NEVER  # No session expires before this time.

    @property
    def is_recalling(self) -> bool:
        """Whether clients may hold copies from before the latest `recall` or restart.

        Meanwhile, this member must neither act as a home nor let another member take its keys.
        """
        return bool(self._recalled or self.earlier_leases_until_ms)

    # --- Sessions ---

    def refusal(self, account: str, now_ms: float) -> str | None:
        """Return why a client of `account` cannot open a session, or None if it can."""
        if len(self.sessions) >= MAX_SESSIONS:
            return f"This node already lends copies to {MAX_SESSIONS} clients"
        if self._budget.is_barred(account, now_ms):
            return "Clients with this token and address have delayed too many writes recently"
        return None

    def open(self, account: str, now_ms: float) -> int:
        """Start a session and return its ID."""
        self._last_id += 1
        session = ClientSession(self._last_id, account, now_ms + self._lease_ms)
        self.sessions[session.id] = self._open[session.id] = session
        self._expire_at_ms = min(self._expire_at_ms, session.until_ms)
        return session.id

    def on_keepalive(
        self, step: Step, session: ClientSession, keepalive: Keepalive, limit_ms: float
    ) -> None:
        """Extend the session's lease, at most until this member's own lease ends at `limit_ms`."""
        self._counts.near_hits += keepalive.hits
        for key in keepalive.used_keys:
            if key in session.keys:
                self.loans.move_to_end(key)
        if session.id in self._open:
            # A client that renews its lease but ignores a revocation must not block the write.
            start_ms = next(iter(session.revoked.values()), step.now_ms)
            until_ms = min(start_ms + self._lease_ms, limit_ms)
            session.until_ms, session.renewed_ms = max(session.until_ms, until_ms), step.now_ms
            step.to_clients.append((session.id, Lease(keepalive.sent_ms, until_ms - step.now_ms)))

    def dismiss(self, step: Step, session_id: int) -> None:
        """Request that a client end its session, and let the lease run out if it does not."""
        if self._open.pop(session_id, None) is not None:
            step.to_clients.append((session_id, Dismiss()))

    def dismiss_all(self, step: Step) -> None:
        """Dismiss every client."""
        for session_id in list(self._open):
            self.dismiss(step, session_id)

    def recall(self, step: Step) -> None:
        """Dismiss all clients. `is_recalling` is true until their sessions have ended."""
        self._recalled.update(self.sessions)
        self.dismiss_all(step)

    def reset(self, step: Step) -> None:
        """Recall all copies and forget the loans, because the directory has started a new epoch."""
        self.recall(step)
        for session in self.sessions.values():
            session.keys.clear()
            session.revoked.clear()
        self._ended.clear()
        self.loans.clear()
        self.copy_count = self._loan_bytes = 0

    def end(self, step: Step, session: ClientSession) -> None:
        """Stop waiting for a client that can no longer serve its copies."""
        del self.sessions[session.id]
        self._open.pop(session.id, None)
        self._recalled.discard(session.id)
        step.to_clients.append((session.id, None))
        for key in list(session.revoked):
            self._remove_holder(step, session, key)
        self._ended.append(session)

    # --- Requests of clients ---

    def on_borrow(self, step: Step, session: ClientSession, key: str) -> None:
        """Lend the value of `key` now, or once the directory has granted it."""
        if session.id not in self._open or key in session.keys:
            return
        loan = self.loans.get(key)
        if self.copy_count >= MAX_COPIES or (loan is None and len(self.loans) >= MAX_LOANS):
            self._evict_oldest(step)  # The client repeats its request after its next miss.
        elif loan is None:
            self._request(step, key, {session.id: session})
        elif loan.state is LoanState.SHARED:
            self._lend(step, session, key, loan)
        else:
            loan.waiting[session.id] = session
            is_overdue = step.now_ms >= loan.requested_ms + self._resend_ms
            if loan.state is LoanState.REQUESTED and is_overdue:  # A busy node drops messages.
                self._request(step, key, loan.waiting)

    def on_release(self, step: Step, session: ClientSession, release: Release) -> None:
        """Remove a copy that the client has dropped."""
        key = release.key
        if key in session.keys:
            if release.wants_next and key in session.revoked:
                self.loans[key].waiting[session.id] = session
            self._remove_holder(step, session, key)

    def _lend(self, step: Step, session: ClientSession, key: str, loan: Loan) -> None:
        record = loan.record
        if session.id in self._open and record.value is not None:
            left_ms = record.expires_ms - step.cluster_ms if record.expires_ms else NEVER
            ttl_ms = left_ms + step.now_ms - session.renewed_ms
            loan.holders[session.id], session.keys[key] = session, None
            self.copy_count += 1
            step.to_clients.append((session.id, Lend(key, record.value, record.version, ttl_ms)))

    def _remove_holder(self, step: Step, session: ClientSession, key: str) -> None:
        loan = self.loans[key]
        del loan.holders[session.id]
        session.keys.pop(key, None)
        self.copy_count -= 1
        revoked_ms = session.revoked.pop(key, NEVER)
        if step.now_ms > revoked_ms + FREE_DELAY_MS:
            self._charge(step, session.account, revoked_ms)
        if not loan.holders:
            self._return(step, key, loan)

    def _charge(self, step: Step, account: str, revoked_ms: float) -> None:
        self._counts.near_slow_releases += 1
        if self._budget.charge(account, revoked_ms, step.now_ms):
            for session in self.sessions.values():
                if session.account == account:
                    self.dismiss(step, session.id)

    # --- The shared copy from the directory ---

    def _request(self, step: Step, key: str, waiting: dict[int, ClientSession]) -> None:
        self._last_id += 1
        self.loans[key] = Loan(self._last_id, step.now_ms, waiting)
        self._directory.on_request(step, CLIENTS, 0, GetS(key, self._last_id))

    def receive(self, step: Step, message: Message) -> None:
        """Handle a message that the directory has sent to `CLIENTS`."""
        if not isinstance(message, (Inv, Grant, NoData)):
            raise TypeError(f"a sharer cannot receive {type(message).__name__}")
        key = message.key
        loan = self.loans.get(key)
        if loan is None:
            self._directory.release(step, CLIENTS, key)
        elif isinstance(message, Inv):
            # If this Inv has overtaken the grant, the repeated request makes that grant obsolete.
            self._revoke(step, key, loan, LoanState.INVALIDATED)
        elif loan.state is LoanState.REQUESTED and loan.request_id == message.request_id:
            self._on_response(step, loan, message)

    def _on_response(self, step: Step, loan: Loan, response: Grant | NoData) -> None:
        waiting, loan.waiting = loan.waiting, {}
        has_room = self._loan_bytes < MAX_LOAN_BYTES
        if isinstance(response, Grant) and response.value is not None and has_room:
            loan.state = LoanState.SHARED
            loan.record = Record(response.value, response.version, response.expires_ms)
            self._loan_bytes += len(response.value)
            if len(response.value) <= MAX_COPY_BYTES:
                for session in waiting.values():
                    self._lend(step, session, response.key, loan)
        if not loan.holders:
            self._return(step, response.key, loan)
        if not has_room:
            self._evict_oldest(step)

    def _evict_oldest(self, step: Step) -> None:
        key, loan = next(iter(self.loans.items()))
        self.loans.move_to_end(key)
        self._revoke(step, key, loan, LoanState.EVICTED)

    def _revoke(self, step: Step, key: str, loan: Loan, next_state: LoanState) -> None:
        if loan.state not in (LoanState.SHARED, LoanState.REQUESTED):
            return  # The revocation is already in progress.
        loan.state, message = next_state, Revoke(key)
        if not loan.holders:
            self._return(step, key, loan)
        for session in list(loan.holders.values()):
            if session.id not in self.sessions:
                self._remove_holder(step, session, key)
            else:
                session.revoked[key] = step.now_ms
                self._counts.near_invalidations += 1
                step.to_clients.append((session.id, message))

    def _return(self, step: Step, key: str, loan: Loan) -> None:
        """Return the copy of a loan without holders, and request the next value if it is wanted."""
        del self.loans[key]
        self._loan_bytes -= len(loan.record.value or b"")
        self._directory.release(step, CLIENTS, key)
        # `Machine` dismisses all sessions before it calls the lender of a member that cannot serve.
        if loan.state is LoanState.INVALIDATED and not self._open.keys().isdisjoint(loan.waiting):
            self._request(step, key, loan.waiting)

    # --- Timers ---

    def tick(self, step: Step) -> None:
        """End the sessions whose lease has expired, and remove some copies of ended sessions."""
        now_ms = step.now_ms
        if now_ms >= self.earlier_leases_until_ms:
            self.earlier_leases_until_ms = 0.0
        if now_ms >= self._expire_at_ms:
            for session in [each for each in self.sessions.values() if each.until_ms <= now_ms]:
                self._counts.near_lease_waits += bool(session.revoked)
                self.end(step, session)
            ends_ms = [session.until_ms for session in self.sessions.values()]
            self._expire_at_ms = min(ends_ms, default=NEVER)
        for _ in range(CLEANUP_BATCH):
            if not self._ended:
                break
            session = self._ended[-1]
            if session.keys:
                self._remove_holder(step, session, session.keys.popitem()[0])
            else:
                self._ended.pop()

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        if self._ended:
            return 0.0
        return min(self._expire_at_ms, self.earlier_leases_until_ms or NEVER)
