"""A granted lock's lease, as the client measures it."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from lock_manager.client.errors import Refused
from lock_manager.vendor.nodekit.client.runtime import forking
from lock_manager.vendor.nodekit.system.clock import seconds

KEEPALIVES_PER_LEASE = 3
# Even locks without a lease are checked this often, because an operator may release them.
MAX_KEEPALIVE_INTERVAL_S = 10.0

lease_time: Callable[[], float] = seconds
"""The clock for leases, in seconds. It keeps running while the system sleeps."""


class Lease:
    """A grant, and the time until which it is certainly valid.

    The background thread updates the lease, and any thread may read it. `lost` reads the clock, so
    it is accurate even before the caller has been notified.
    """

    def __init__(
        self,
        owner: str,
        grant: Mapping[str, Any],
        ttl_ms: int | None,
        clock: Callable[[], float],
    ) -> None:
        self.owner = owner  # The client ID under which the locks are held.
        self.token: int = grant["fencing_token"]
        self.tokens = tokens_by_name(grant)
        self.duration_s = math.inf if ttl_ms is None else ttl_ms / 1000
        self.expires_s = math.inf
        self.interval_s = min(self.duration_s / KEEPALIVES_PER_LEASE, MAX_KEEPALIVE_INTERVAL_S)
        self.renew_at_s = 0.0  # When a renewal is due. Only a response advances this time.
        # The earliest times for the next keepalive, and for the next regular one (see `renewal`).
        # The first is infinite while a round of keepalives includes the lease.
        self.retry_at_s = self.regular_at_s = 0.0
        self.block_ended = False  # Once the caller's block has ended, expiry is no longer a loss.
        self.open_releases = 0  # How many attempts to release the locks have not finished.
        self.released_count = 0  # How many locks the finished attempts have released.
        self.release_error: Refused | None = None  # Set if the cluster has rejected a release.
        self._clock = clock
        self._lost = False

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or was reported as lost."""
        forking.check()  # A forked child holds none of its parent's locks.
        if self._clock() >= self.expires_s:
            self.mark_lost()  # A late keepalive response must not revive it.
        return self._lost

    @property
    def remaining_s(self) -> float:
        """The time until the lease expires unless it is renewed, or 0 if it is no longer held."""
        return 0.0 if self.lost or self.block_ended else max(0.0, self.expires_s - self._clock())

    @property
    def next_keepalive_s(self) -> float:
        """The time at which to send a keepalive, unless a response arrives first."""
        return max(self.renew_at_s, self.retry_at_s)

    def mark_lost(self) -> None:
        """Mark the lease as lost, unless the block has already ended."""
        if not self.block_ended:
            self._lost = True

    def mark_not_held(self) -> None:
        """Record that the cluster rejected the release because the lock was not held.

        If the lease had not expired, an operator must have released the lock without the block
        noticing, so this counts as a loss.
        """
        if self._clock() < self.expires_s:
            self._lost = True

    def extend(self, sent_s: float, remaining_s: float) -> None:
        """Record that `remaining_s` was left on the lease at some time after `sent_s`."""
        # The response to a retried acquire may leave much less than the full duration.
        renew_at_s = sent_s + min(remaining_s / KEEPALIVES_PER_LEASE, self.interval_s)
        if not self.lost and renew_at_s >= self.renew_at_s:  # Responses may arrive out of order.
            self.expires_s, self.renew_at_s = sent_s + remaining_s, renew_at_s


def tokens_by_name(body: Mapping[str, Any]) -> dict[str, int]:
    """Return the fencing tokens in an acquire response, by lock name."""
    return {grant["lock_name"]: grant["fencing_token"] for grant in body.get("locks", (body,))}
