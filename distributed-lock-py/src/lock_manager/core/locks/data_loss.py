"""The detection of clients whose holds were lost together with a cluster's data.

A keepalive that lists no tokens cannot fail just because its client holds nothing, since a client
may keep sending keepalives after its own release. An expiry or an operator's release therefore
leaves a record for ten minutes. For ten minutes after a loss of data, `DataLoss` inverts that rule.
"""

import msgspec

from lock_manager.core.locks.dedup import RETAIN_MS

MAX_CLEARED_CLIENTS = 100_000  # Further clients stay suspect, which errs on the safe side.


class DataLoss(msgspec.Struct, array_like=True):
    """The period after a restore or a recovery in which an unknown client may have lost a lock.

    The lost grants have left no record, so the state machine instead records the clients that have
    acquired or released a lock since. A keepalive from any other client without a hold fails.

    Attributes:
        until_ms: The cluster time at which the period ends.
        cleared_clients: The clients that are not suspect, as an ordered set.
    """

    until_ms: int
    cleared_clients: dict[str, None]

    @classmethod
    def starting_at(cls, now_ms: int) -> DataLoss:
        """Return a period that lasts as long as keepalives report any other loss."""
        return cls(now_ms + RETAIN_MS, {})

    def clear_client(self, client_id: str) -> None:
        """Record that a client has acquired or released a lock."""
        if len(self.cleared_clients) < MAX_CLEARED_CLIENTS:
            self.cleared_clients[client_id] = None

    def copy(self) -> DataLoss:
        """Return a copy that later commands do not change."""
        return DataLoss(self.until_ms, dict(self.cleared_clients))
