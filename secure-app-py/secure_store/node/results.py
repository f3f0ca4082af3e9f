"""The results and errors that the node returns to the HTTP handlers."""

from enum import Enum

import msgspec

from secure_store.core.replication.lease import NO_LEASE

RETRY_HEADERS = {"Retry-After": "1"}


class Listing(msgspec.Struct, frozen=True):
    """The response to `GET /list`.

    Attributes:
        keys: The keys, in sorted order. Example: ["app/password"]
        next: Pass this as `after` to get the next page. It is null at the end. Example:
            "app/password"
    """

    keys: tuple[str, ...]
    next: str | None


class VersionInfo(msgspec.Struct, frozen=True):
    """One version in the response to `GET /history`.

    Attributes:
        version: The version number. Example: 1
        created_ms: The time of creation, in UTC milliseconds. Example: 1767225600000
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        deleted_ms: The time of the soft deletion in UTC milliseconds, or null. Example:
            1767229200000
        destroyed: Whether the value has been removed permanently.
        readable: Whether `GET /get` returns this version.
    """

    version: int
    created_ms: int
    expires_ms: int | None
    deleted_ms: int | None
    destroyed: bool
    readable: bool


class Availability(Enum):
    """Whether a node's data can be served. Each value is the reason that a 503 gives."""

    SERVING = ""
    EMPTY = "this node has no data, and is waiting for the primary to connect"
    WAITING = "waiting for the primary to connect"  # It may have continued without this replica.
    CATCHING_UP = "catching up with the primary"
    NO_LEASE = NO_LEASE  # The replica may have taken over.
    CONFLICT = "the data directory conflicts with that of another node: see /readyz"
    UNVERIFIED = (
        "the data directory is a copy, and the replica has not confirmed that it is current"
    )


class RotationRejectedError(Exception):
    """The keys cannot be rotated now."""
