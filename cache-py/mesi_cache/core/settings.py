"""Settings of the core, which the node derives from its flags."""

from typing import Literal

import msgspec

Policy = Literal["lru", "s3fifo"]  # The eviction policies of `cache/slots.py`.


class Settings(msgspec.Struct, frozen=True):
    """The immutable parameters of one `Machine`. Durations are in milliseconds."""

    me: str  # This member's name.
    capacity: int  # Maximum number of cached keys, at least 1.
    lease_ms: int = 2_000  # How long a copy stays valid without a renewal.
    resend_ms: int = 200  # Interval between retries of an unacknowledged message.
    call_timeout_ms: int = 4_000  # Time after which a client call fails as unavailable.
    store_timeout_ms: int = 800  # How long a call is retried while the store is failing.
    policy: Policy = "lru"
    # Limit on the total size of values. A value that exceeds the limit is still cached, but evicts
    # all other values. The default is unlimited.
    capacity_bytes: int = 1 << 62
    max_pending: int = 1_000  # Maximum number of revocations in one lease renewal response.
    max_deferred: int = 100_000  # Maximum number of requests that a restarted home defers.
    copies: int = 1  # How many members should store each key. Backups need 2 on every member.
    member_lease_ms: int = 2_000  # How long a member may be silent before its backups take over.
    isolation_ms: int = 1_200  # How long calls wait while no majority of the members responds.
    is_durable: bool = True  # Whether acknowledged writes survive a crash of this process.
    # Whether each write waits for a disk sync. The home and the backup then sync at the same time,
    # so only the home can know when both are done.
    syncs_writes: bool = False
    # The cluster time of the latest write that this member logged before it started, or 0.
    last_write_us: int = 0
