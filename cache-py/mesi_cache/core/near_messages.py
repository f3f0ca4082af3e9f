"""The messages between a client's `Borrower` and a home's `Lender`.

A *session* is one connection, and it is never resumed. Its messages can therefore be delayed or cut
off, but not duplicated or reordered, so they need no sequence numbers. For each key, `Lend` and
`Release` strictly alternate.

The tags and the order of the fields are part of the protocol that `PROTOCOL` names.
"""

from typing import Annotated

import msgspec

from mesi_cache.core.stored_form import MAX_STORED_KEY_BYTES

PATH = "/near"
PROTOCOL = "mesi-near-1"  # The value of the `Upgrade` header.
# A restarted home waits this long for the leases of its previous process. A later release may
# therefore shorten the lease, but must keep that wait.
MAX_LEASE_MS = 800
MAX_COPY_BYTES = 1 << 20  # A larger value would hold up the revocations behind it.
MAX_BATCH = 500  # Of the messages in a client's frame, and of the keys in a `Keepalive`.

# The pattern excludes the nodes' internal keys.
type Key = Annotated[str, msgspec.Meta(max_length=MAX_STORED_KEY_BYTES, pattern=r"^[^\x00]+$")]


class Borrow(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Client to home: request a copy. The home does not respond if it declines."""

    key: Key


class Release(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Client to home: the copy has been dropped, after a `Revoke` or to free its slot."""

    key: str
    wants_next: bool = False  # Requests the value that replaces the revoked one.


class Keepalive(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Client to home: extend the lease, and record the hits since the previous `Keepalive`."""

    sent_ms: float  # On the client's clock.
    hits: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)]
    used_keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_BATCH)]


class Goodbye(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Client to home: no copy of this session will be served again."""


class Lend(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to client: a copy, which is valid under the session's lease until it is released."""

    key: str
    value: bytes
    version: int
    ttl_ms: float  # Counted from the `sent_ms` of the latest `Lease`. Infinite if there is no TTL.


class Revoke(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to client: release the copy, unless that has been done."""

    key: str


class Lease(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to client: the copies may be served for `duration_ms` from a `Keepalive.sent_ms`."""

    sent_ms: float
    duration_ms: float


class Dismiss(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Home to client: end the session with `Goodbye`. Its lease is not extended again."""


type ToLender = Borrow | Release | Keepalive | Goodbye
type ToBorrower = Lend | Revoke | Lease | Dismiss
