"""A concise interface for driving the lock state machine in unit tests."""

from typing import Any

from msgspec.structs import replace

from lock_manager.core.locks.commands import (
    RULES_VERSION,
    Acquire,
    AcquireWithOptions,
    Batch,
    Cancel,
    Command,
    ForceRelease,
    HoldOptions,
    Keepalive,
    LeaderStarted,
    LockRequest,
    LockType,
    Release,
    ReleaseAll,
    Undelivered,
    Withdraw,
    decode_batch,
    encode_batch,
    fingerprint,
)
from lock_manager.core.locks.machine import LockMachine
from lock_manager.core.locks.replies import Acquired, Outcomes, Queued, Reply
from lock_support import lock_invariants


def parse_lock(text: str) -> LockRequest:
    """Parse `a` as exclusive, `a:s` as shared, and `a:2/3` as two of three permits."""
    name, _, kind = text.partition(":")
    if not kind:
        return LockRequest(name)
    if kind == "s":
        return LockRequest(name, LockType.SHARED)
    permits, _, limit = kind.partition("/")
    return LockRequest(name, LockType.SEMAPHORE, int(permits), int(limit))


class MachineDriver:
    """A lock state machine that runs each command in its own batch and then checks invariants.

    As in the commands themselves, `ttl_ms=0`, `token=0` and an empty string mean "not specified". A
    ticket is the number that identifies a waiting request.
    """

    def __init__(self) -> None:
        self.machine = LockMachine()
        self.index = 0
        self.now_ms = 0
        self.lock_delay_ms = 0
        self.resolved: dict[int, Reply] = {}  # Replies to requests that had to wait, by ticket.
        self.outcomes = Outcomes([], [], [])

    def apply(self, *commands: Command) -> list[Any]:
        self.index += 1
        payload = encode_batch(
            Batch(self.now_ms, list(commands), self.lock_delay_ms, RULES_VERSION)
        )
        self.outcomes = self.machine.apply(self.index, decode_batch(payload))
        lock_invariants.check(self.machine)
        for resolution in self.outcomes.resolutions:
            for ticket in resolution.tickets:
                self.resolved[ticket] = resolution.reply
        return self.outcomes.replies

    def acquire(
        self,
        client: str,
        *locks: str,
        wait_ms: int = 10_000,
        ttl_ms: int = 0,
        request_id: str = "",
        **options: Any,
    ) -> Any:
        """Acquire locks. `options` are the fields of `HoldOptions`."""
        fields = (client, tuple(map(parse_lock, locks)), wait_ms, ttl_ms, request_id)
        command = (
            AcquireWithOptions(*fields, options=HoldOptions(**options))
            if options
            else Acquire(*fields)
        )
        return self.apply(replace(command, fingerprint=fingerprint(command)))[0]

    def release(self, client: str, lock: str, token: int = 0, request_id: str = "") -> Any:
        command = Release(client, lock, token, request_id)
        return self.apply(replace(command, fingerprint=fingerprint(command)))[0]

    def release_all(self, client: str) -> Any:
        return self.apply(ReleaseAll(client))[0]

    def keepalive(self, client: str, ttl_ms: int = 0, **tokens: int) -> Any:
        """Renew leases. `tokens` lists fencing tokens by lock name."""
        return self.apply(Keepalive(client, ttl_ms, tokens))[0]

    def withdraw(self, client: str, request_id: str) -> Any:
        return self.apply(Withdraw(client, request_id))[0]

    def cancel(self, ticket: int) -> Any:
        return self.apply(Cancel(ticket))[0]

    def report_undelivered(self, grant: Acquired) -> Any:
        """Report that the response with `grant` was never sent."""
        tokens = {granted.lock_name: granted.fencing_token for granted in grant.locks}
        return self.apply(Undelivered(grant.client_id, tokens))[0]

    def force_release(self, lock: str, client: str = "") -> Any:
        return self.apply(ForceRelease(lock, "test", client))[0]

    def change_leader(self) -> None:
        self.apply(LeaderStarted())

    def advance_ms(self, ms: int) -> None:
        self.now_ms += ms
        self.apply()

    # Assertions and queries

    def acquire_token(self, client: str, *locks: str, **options: Any) -> int:
        """Acquire locks, assert that they are granted immediately, and return the token."""
        reply = self.acquire(client, *locks, **options)
        assert isinstance(reply, Acquired), reply
        return reply.fencing_token

    def acquire_ticket(self, client: str, *locks: str, **options: Any) -> int:
        """Acquire locks, assert that the request has to wait, and return its ticket."""
        reply = self.acquire(client, *locks, **options)
        assert isinstance(reply, Queued), reply
        return reply.ticket

    def holders(self, lock: str) -> list[str]:
        state = self.machine.table.locks.get(lock)
        return [hold.owner for hold in state.iter_holds()] if state else []

    def queue(self, lock: str) -> list[str]:
        """Return the IDs of the clients that wait for a lock, in queue order."""
        state = self.machine.table.locks.get(lock)
        return [entry.waiter.client_id for entry in state.queue_entries()] if state else []
