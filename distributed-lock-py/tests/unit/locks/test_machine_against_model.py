"""A property test that compares the lock state machine with the reference model."""

import os
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)
from msgspec.structs import astuple, replace

from lock_manager.core.locks import machine, snapshot, views
from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    AcquireWithOptions,
    Batch,
    CallerAcquire,
    Cancel,
    EnableGrantCounts,
    ForceRelease,
    HoldOptions,
    Keepalive,
    LeaderStarted,
    LockRequest,
    LockType,
    RaiseTokens,
    Release,
    ReleaseAll,
    Restore,
    Revoke,
    Undelivered,
    Withdraw,
    decode_batch,
    encode_batch,
    fingerprint,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    Deadlock,
    KindMismatch,
    LeaseLost,
    LockBusy,
    NotHeld,
    Queued,
    Released,
    ReleasedMany,
    Renewed,
    RequestReused,
    Restored,
    TimedOut,
    WithdrawDone,
    Withdrawn,
)
from lock_support import lock_invariants, snapshot_codec
from lock_support.reference_model import LockSpec, Options, ReferenceModel

pytestmark = pytest.mark.full

CLIENTS = ["ann", "bob", "cyd", "dan"]
LOCKS = ["a", "b", "c"]
clients = st.sampled_from(CLIENTS)
lock_names = st.sampled_from(LOCKS)
# Repeating a value in a strategy makes it more likely. Lock "c" is usually a semaphore, but is
# sometimes requested as a plain lock.
plain_lock_spec = st.builds(
    LockSpec,
    st.sampled_from(["a", "a", "b", "b", "c"]),
    st.sampled_from(["exclusive", "shared"]),
    st.just(0),
    st.just(0),
)
semaphore_spec = st.builds(
    LockSpec, st.just("c"), st.just("semaphore"), st.integers(1, 3), st.sampled_from([3, 3, 3, 4])
)
lock_spec = st.one_of(plain_lock_spec, plain_lock_spec, semaphore_spec)
specs = st.one_of(
    lock_spec.map(lambda spec: (spec,)),
    lock_spec.map(lambda spec: (spec,)),
    st.lists(lock_spec, min_size=2, max_size=3, unique_by=lambda spec: spec.lock).map(tuple),
)
request_ids = st.sampled_from(["", "", "", "r1", "r2"])
wait_times = st.sampled_from([0, 300, 5_000, 30_000, 30_000])
ttls = st.sampled_from([0, 0, 200, 2_000])
hold_options = st.sampled_from(
    [Options(), Options(), Options(), Options("x"), Options("y", 300), Options("", 3_000)]
)
release_token_kinds = st.sampled_from(["none", "none", "current", "stale"])
keepalive_token_kinds = st.sampled_from(["first", "current", "current", "stale"])


def to_model_reply(reply: Any) -> tuple[Any, ...]:
    """Convert a reply to the model's format. Tokens are checked separately."""
    match reply:
        case Acquired():
            return (
                "acquired",
                tuple((grant.lock_name, grant.first_token) for grant in reply.locks),
            )
        case LockBusy():
            return ("held",)
        case TimedOut():
            return ("timeout",)
        case Withdrawn():
            return ("withdrawn",)
        case WithdrawDone():
            return ("withdraw done", reply.found)
        case LeaseLost():
            return ("lost",)
        case KindMismatch():
            return ("mismatch", reply.lock_name)
        case AlreadyWaiting():
            return ("waiting",)
        case RequestReused():
            return ("reused",)
        case Released():
            return ("released",)
        case NotHeld():
            return ("not held",)
        case ReleasedMany():
            return ("released many", reply.count)
        case Renewed():
            return ("renewed", reply.locks, set(reply.lost))
        case Queued():
            return ("queued", reply.ticket)
    raise AssertionError(reply)


class MachineAgainstModel(RuleBasedStateMachine):
    """A Hypothesis state machine that sends each command to both implementations."""

    max_expirations = machine.MAX_EXPIRATIONS_PER_BATCH

    def __init__(self) -> None:
        super().__init__()
        self.machine = LockMachine()
        self.model = ReferenceModel()
        self.index = 0
        self.at_ms = 0
        self.step_ms = 0
        self.tokens: set[int] = set()  # All tokens granted so far.
        self.writer: snapshot.SnapshotWriter | None = None
        self.sent: list[Any] = []  # Recent acquires that have a request ID.
        # Maps each of the model's grant IDs to the hold's `first_token`, which is its first fencing
        # token.
        self.first_tokens: dict[int, int] = {}
        self.changed_locks: set[str] = set()  # As reported to watches.
        self.versions = {name: views.holders_view(self.machine, name, 0).version for name in LOCKS}

    # Applying and comparing

    def apply(self, *commands: Any, delay: int = 0) -> list[Any]:
        """Apply one batch to the machine and advance the model's time.

        `delay` is the lock delay.
        """
        self.index += 1
        self.at_ms += self.step_ms
        self.step_ms = 0
        self.model.resolved.clear()
        self.model.ended.clear()
        batch = Batch(self.at_ms, list(commands), delay, RULES_VERSION)
        previous_token = self.machine.table.last_token
        self.previous_hold_tokens = {hold: hold.token for hold in self.holds()}
        self.machine.table.watched_locks = LOCKS
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(machine, "MAX_EXPIRATIONS_PER_BATCH", self.max_expirations)
            outcomes = self.machine.apply(self.index, decode_batch(encode_batch(batch)))
            assert len(outcomes.replies) == len(commands)
            self.catch_up(outcomes, Batch(self.at_ms, [], delay, RULES_VERSION))
        self.changed_locks.update(self.machine.table.changed_locks)
        self.machine.table.changed_locks.clear()
        self.model.advance(self.at_ms, delay)
        self.outcomes, self.previous_token = outcomes, previous_token
        return outcomes.replies

    def catch_up(self, outcomes: Any, empty_batch: Batch) -> None:
        """Apply empty batches until all overdue holds have expired."""
        while (due_ms := self.machine.table.expirations.next_ms()) is not None:
            if due_ms > self.at_ms:
                return
            self.index += 1
            extra_outcomes = self.machine.apply(self.index, empty_batch)
            outcomes.resolutions += extra_outcomes.resolutions
            outcomes.expired += extra_outcomes.expired

    def compare(self, reply: Any, expected: Any) -> None:
        if isinstance(reply, Deadlock):
            assert expected[0] == "deadlock", expected
            self.check_cycle(reply.cycle, expected[1])
        else:
            self.assert_same_reply(reply, expected)

    def assert_same_reply(self, reply: Any, expected: Any) -> None:
        actual = to_model_reply(reply)
        if actual[0] == expected[0] == "acquired":
            assert [lock for lock, _ in actual[1]] == [lock for lock, _ in expected[1]]
            for (_, first_token), (_, grant_id) in zip(actual[1], expected[1], strict=True):
                assert self.first_tokens.setdefault(grant_id, first_token) == first_token
        else:
            assert actual == expected

    def check_cycle(self, cycle: tuple[str, ...], edges: set[tuple[str, str]]) -> None:
        # Only callers that list their holds can appear under one client ID.
        assert self.model.caller_count or len(set(cycle)) == len(cycle) > 1
        for client, next_client in zip(cycle, cycle[1:] + cycle[:1], strict=True):
            assert (client, next_client) in edges

    def compare_side_effects(self) -> None:
        actual = {
            ticket: outcome.reply
            for outcome in self.outcomes.resolutions
            for ticket in outcome.tickets
        }
        expected = dict(self.model.resolved)
        assert actual.keys() == expected.keys()
        for ticket, reply in actual.items():
            self.assert_same_reply(reply, expected[ticket])
        ended = {
            (outcome.lock_name, outcome.client_id, outcome.reaped)
            for outcome in self.outcomes.expired
        }
        assert ended == set(self.model.ended)
        # Guarantee 2: every token granted by this entry is higher than all earlier tokens.
        new_tokens = {hold.token for hold in self.holds() if hold.token not in self.tokens}
        assert all(token > self.previous_token for token in new_tokens)
        self.tokens |= new_tokens
        if any(hold.token != token for hold, token in self.previous_hold_tokens.items()):
            self.cancel_undetected_deadlock()

    def holds(self) -> list[Any]:
        return [hold for lock in self.machine.table.locks.values() for hold in lock.iter_holds()]

    # Rules

    @initialize(leaders=st.integers(0, 1))
    def begin(self, leaders: int) -> None:
        self.apply(EnableGrantCounts())
        for _ in range(leaders):
            self.leader_started()

    @rule(
        client=clients,
        specs=specs,
        wait=wait_times,
        ttl=ttls,
        options=hold_options,
        request=request_ids,
    )
    def acquire_anything(self, **arguments: Any) -> None:
        self.acquire(**arguments)

    @rule(
        calls=st.lists(
            st.tuples(clients, specs, request_ids, st.none() | st.sets(lock_names)), max_size=5
        )
    )
    def acquire_as_callers(self, calls: Any) -> None:
        """Send requests that list one hold, of any client, for each of some locks."""
        self.apply_empty_batch(0)
        for client, lock_specs, request, listed in calls:
            self.acquire(client, lock_specs, 30_000, 0, Options(), request, listed)

    @rule(client=clients, request=st.sampled_from(["r1", "r2"]))
    def withdraw(self, client: str, request: str) -> None:
        self.compare(self.apply(Withdraw(client, request))[0], self.model.withdraw(client, request))
        self.compare_side_effects()

    def cancel_undetected_deadlock(self) -> None:
        """End a deadlock that an upgrade or its withdrawal has caused without a new wait.

        The guarantees exclude this case. The invariants reject every other deadlock.
        """
        while callers := self.model.deadlocked_callers():
            wait = next(wait for wait in self.model.waits if wait.caller in callers)
            number = wait.tickets[0].number
            self.apply(Cancel(number))
            self.model.cancel(number)
            self.compare_side_effects()

    @rule(client=clients, steps=st.lists(st.tuples(specs, ttls), min_size=2, max_size=4))
    def renew_and_convert(self, client: str, steps: Any) -> None:
        """Send several requests of one client, which often concern the same lock."""
        for lock_specs, ttl in steps:
            self.acquire(client, lock_specs, 5_000, ttl, Options(), f"step {self.index}")

    @precondition(lambda self: self.sent)
    @rule(data=st.data())
    def withdraw_recent_requests(self, data: Any) -> None:
        for client, *_, request in data.draw(st.lists(st.sampled_from(self.sent), max_size=4)):
            self.withdraw(client, request)
            self.tables_are_equal()

    def acquire(
        self,
        client: str,
        specs: Any,
        wait: int,
        ttl: int,
        options: Options,
        request: str,
        listed: Any = None,
    ) -> None:
        lock_requests = tuple(
            LockRequest(spec.lock, LockType(spec.type), spec.permits, spec.limit) for spec in specs
        )
        command = Acquire(client, lock_requests, wait, ttl, request)
        if any(options):
            command = AcquireWithOptions(
                client, lock_requests, wait, ttl, request, options=HoldOptions(*options)
            )
        command = replace(command, fingerprint=fingerprint(command))
        holding = None
        if listed is not None:
            holds = {
                hold.lock_name: hold
                for hold in self.holds()
                if hold.lock_name in listed and not hold.is_reservation
            }
            holding = [self.model.find_holding(name, holds[name].client_id) for name in holds]
            command = CallerAcquire(
                *astuple(command), holding={name: holds[name].token for name in holds}
            )
        ticket = self.machine.next_ticket
        reply = self.apply(command)[0]
        expected = self.model.acquire(client, specs, wait, ttl, options, request, ticket, holding)
        self.compare(reply, expected)
        self.compare_side_effects()
        if isinstance(reply, Deadlock) and request:
            self.model.cached_replies[client, request].reply = ("deadlock", expected[1])

        if request:
            self.sent = [*self.sent[-3:], (client, specs, wait, ttl, options, request)]

    @rule(data=st.data())
    def retry(self, data: Any) -> None:
        if self.sent:
            self.acquire(*data.draw(st.sampled_from(self.sent)))

    @rule(
        client=clients,
        lock=lock_names,
        token_kind=release_token_kinds,
        request=request_ids,
        revoke=st.booleans(),
    )
    def release(self, client: str, lock: str, token_kind: str, request: str, revoke: bool) -> None:
        hold = self.machine.table.hold_of(lock, client)
        token = {"none": 0, "current": hold.token if hold else 999_999, "stale": 999_999}[
            token_kind
        ]
        command = (Revoke if revoke else Release)(client, lock, token, request)
        command = replace(command, fingerprint=fingerprint(command))
        reply = self.apply(command)[0]
        hold_after = self.model.find_holding(lock, client)
        is_current = token_kind == "current" and hold is not None and hold_after is not None
        self.compare(reply, self.model.release(client, lock, token, is_current, request, revoke))
        self.compare_side_effects()

    @rule(client=clients)
    def release_all(self, client: str) -> None:
        self.compare(self.apply(ReleaseAll(client))[0], self.model.release_all(client))
        self.compare_side_effects()

    @rule(client=clients, ttl=ttls)
    def keepalive(self, client: str, ttl: int) -> None:
        self.compare(self.apply(Keepalive(client, ttl))[0], self.model.keepalive(client, ttl))
        self.compare_side_effects()

    @rule(
        client=clients,
        ttl=ttls,
        token_choice=st.dictionaries(lock_names, keepalive_token_kinds, min_size=1),
    )
    def keepalive_with_tokens(self, client: str, ttl: int, token_choice: dict[str, str]) -> None:
        """Renew with each hold's first token, its current token or a stale token."""
        tokens, is_current = {}, {}
        for lock, token_kind in token_choice.items():
            hold = self.machine.table.hold_of(lock, client)
            tokens_by_kind = (
                {"first": hold.first_token, "current": hold.token, "stale": hold.first_token - 1}
                if hold
                else {}
            )
            tokens[lock] = tokens_by_kind.get(token_kind, 1)
            is_current[lock] = bool(hold) and token_kind != "stale"
        reply = self.apply(Keepalive(client, ttl, tokens))[0]
        self.compare(reply, self.model.keepalive_listed(client, ttl, is_current))
        self.compare_side_effects()

    @rule(lock=lock_names, client=st.sampled_from(["", *CLIENTS]))
    def force_release(self, lock: str, client: str) -> None:
        reply = self.apply(ForceRelease(lock, "because", client))[0]
        self.compare(reply, self.model.force_release(lock, client))
        self.compare_side_effects()

    @rule(data=st.data())
    def cancel(self, data: Any) -> None:
        number = data.draw(st.sampled_from([*self.machine.tickets, 999_999]))
        self.apply(Cancel(number))
        self.model.cancel(number)
        self.compare_side_effects()

    @rule(data=st.data())
    def undelivered(self, data: Any) -> None:
        holds = [hold for hold in self.holds() if not hold.is_reservation]
        if holds:
            hold = data.draw(st.sampled_from(holds))
            self.apply(Undelivered(hold.client_id, {hold.lock_name: hold.token}))
            self.model.undelivered(hold.client_id, [hold.lock_name])
            self.compare_side_effects()

    @rule()
    def leader_started(self) -> None:
        self.apply(LeaderStarted())
        self.model.leader_started()
        self.compare_side_effects()

    @rule(ms=st.sampled_from([1, 150, 400, 2_500, 10_000, 700_000]))
    def advance_next_timestamp(self, ms: int) -> None:
        self.step_ms += ms

    @rule(delay=st.sampled_from([0, 0, 1_000]))
    def apply_empty_batch(self, delay: int) -> None:
        self.apply(delay=delay)
        self.compare_side_effects()

    @rule()
    def advance_to_next_deadline(self) -> None:
        due_ms = self.machine.next_due_ms()
        if due_ms is not None:
            assert due_ms > self.machine.now_ms
            self.step_ms += max(0, due_ms - self.at_ms)
            self.apply_empty_batch(0)

    @precondition(lambda self: self.writer is None)
    @rule()
    def start_snapshot(self) -> None:
        self.expected = snapshot_codec.encode(self.machine)
        self.writer = snapshot.SnapshotWriter(self.machine)

    @precondition(lambda self: self.writer is not None)
    @rule()
    def finish_snapshot(self) -> None:
        while self.writer.step():
            pass
        assert b"".join(self.writer.parts()) == self.expected
        self.writer = None

    @rule()
    def restart_from_snapshot(self) -> None:
        self.writer = None
        data = snapshot_codec.encode(self.machine)
        restored = snapshot_codec.restore(data)
        assert snapshot_codec.encode(restored) == data
        self.machine = restored

    @rule(distance=st.sampled_from([1, 1_000]))
    def recover(self, distance: int) -> None:
        """Raise the tokens. Waiters that the same batch serves must get raised tokens too."""
        token_floor = self.machine.table.last_token + distance
        for hold in self.model.holdings:
            for token in hold.tokens:
                token.predates_recovery = True
        self.apply(RaiseTokens(token_floor))
        self.model.record_data_loss()
        self.previous_token = token_floor
        self.compare_side_effects()

    @precondition(lambda self: len(self.tokens) > 3)
    @rule()
    def restore_backup_into_new_cluster(self) -> None:
        self.apply_empty_batch(0)
        last_token, groups = snapshot.export_holds(snapshot_codec.encode(self.machine))
        holds = tuple(hold for group in groups for hold in group)
        self.machine, self.model = LockMachine(), self.model.restored_copy()
        self.writer, self.first_tokens = None, {}
        self.apply(EnableGrantCounts())
        replies = self.apply(
            Restore("backup", last_token, holds[:1], is_last=False),
            Restore("backup", last_token, holds[1:]),
        )
        self.model.record_data_loss()
        assert replies == [Restored(last_token + 1)] * 2
        self.changed_locks.update(LOCKS)

    # Invariants

    @invariant()
    def watches_learn_of_every_change(self) -> None:
        for name in LOCKS:
            view = views.holders_view(self.machine, name, self.machine.now_ms)
            assert {(holder.client_id, holder.value) for holder in view.holders} == {
                (hold.client, hold.value)
                for hold in self.model.holdings
                if hold.lock == name and not hold.reserved_by
            }
            assert view.version == self.versions[name] or name in self.changed_locks
            self.versions[name] = view.version
        self.changed_locks.clear()

    @invariant()
    def machine_is_consistent(self) -> None:
        lock_invariants.check(self.machine)

    @invariant()
    def tables_are_equal(self) -> None:
        actual = sorted(
            (
                hold.lock_name,
                hold.owner,
                hold.is_reservation,
                hold.value,
                str(lock.type_of(hold.weight)),
                hold.weight if lock.limit else 0,
                hold.ttl_ms,
                hold.expires_ms,
            )
            for lock in self.machine.table.locks.values()
            for hold in lock.iter_holds()
        )
        expected = sorted(
            (
                hold.lock,
                hold.reserved_by or hold.client,
                bool(hold.reserved_by),
                hold.value,
                hold.type,
                hold.permits,
                hold.ttl,
                hold.expires,
            )
            for hold in self.model.holdings
        )
        assert actual == expected
        for name in LOCKS:
            lock = self.machine.table.locks.get(name)
            queue = [entry.waiter.client_id for entry in lock.queue_entries()] if lock else []
            assert queue == [wait.client for wait in self.model.queue(name)]


class LaggingMachineAgainstModel(MachineAgainstModel):
    """The same comparison, with only one expiration per entry to simulate a mass expiry.

    A hold is overdue if its lease has ended but no entry has expired it yet. A command that touches
    an overdue hold sees it as expired. However, the lock's waiters may be granted the lock only by
    a later entry, so commands in between still find them waiting. The guarantees allow this delay,
    but the model grants immediately. Therefore, when an overdue lock has waiters, the test advances
    time in a separate entry.
    """

    max_expirations = 1

    def apply(self, *commands: Any, delay: int = 0) -> list[Any]:
        if commands and self.has_waiter_on_overdue_lock():
            super().apply()
            self.compare_side_effects()
        return super().apply(*commands, delay=delay)

    def has_waiter_on_overdue_lock(self) -> bool:
        now = self.at_ms + self.step_ms
        overdue_locks = {
            hold.lock
            for hold in self.model.holdings
            if 0 < hold.expires <= now or 0 < hold.reap <= now
        }
        return any(spec.lock in overdue_locks for wait in self.model.waits for spec in wait.specs)


MachineAgainstModel.TestCase.settings = LaggingMachineAgainstModel.TestCase.settings = settings(
    max_examples=int(os.environ.get("MODEL_RUNS", "60")),
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
TestMachineAgainstModel = MachineAgainstModel.TestCase
TestLaggingMachineAgainstModel = LaggingMachineAgainstModel.TestCase
