"""The backup format, which the nodes and the commands `backup` and `restore` share.

A backup is one JSON document with the holds and the last fencing token at one log index. It does
not contain the cluster's members, so it can be restored into a cluster of any size. It does not
contain waiters either, because their connections end with the old cluster.
"""

import hashlib
from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from lock_manager.api.schemas import MinToken, Name, Token
from lock_manager.core.locks.commands import (
    LockType,
)

_MAX_LAST_TOKEN = 3 << 61  # Later tokens must still fit into a signed 64-bit integer.
type _Count = Annotated[int, Meta(ge=0, le=1 << 40)]


class BackupHold(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One hold in a backup.

    Attributes:
        lock_name: The name of the lock. Example: "jobs"
        client_id: The client that acquired the lock. Example: "job-7f3a"
        lock_type: The mode in which the lock is held.
        fencing_token: The token of the hold. Example: 42
        permits: The permits that it holds. Present only for a semaphore. Example: 1
        limit: The total number of permits. Present only for a semaphore. Example: 3
        ttl_ms: The duration of the lease. Omitted without a lease. Example: 10000
        value: The value that the client attached, if any. Example: "10.0.0.5:80"
        min_hold_ms: What remained of the minimum hold time, if any. Example: 58000
        released: Present and true if the client no longer holds the lock, and only its minimum hold
            time keeps the lock unavailable.
    """

    lock_name: Name
    client_id: Name
    lock_type: LockType
    fencing_token: Token
    permits: _Count = 0
    limit: _Count = 0
    ttl_ms: _Count = 0
    value: str = ""
    min_hold_ms: _Count = 0
    released: bool = False


class Backup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The response of `GET /admin/backup`.

    Attributes:
        format: The version of the backup format.
        created_at: When the backup was taken. Example: "2025-01-01T00:00:00Z"
        last_fencing_token: The last token that had been issued. Example: 42
        holds: All holds.
        checksum: The SHA-256 hash of the last token and the holds. Example:
            "73475cb40a568e8da8a045ced110137e159f890ac4da883b6b17dc651b3a8049"
    """

    format: Literal[1]
    created_at: Annotated[datetime, Meta(tz=True)]
    last_fencing_token: Annotated[int, Meta(ge=0, le=_MAX_LAST_TOKEN)]
    holds: list[BackupHold]
    checksum: Name


class RestoreBody(Backup, frozen=True, forbid_unknown_fields=True):
    """The body of `POST /admin/restore`, which is a backup or one part of it.

    Attributes:
        part: To restore a backup that exceeds the body size limit, divide `holds` among several
            requests. Use `last` in the final request, and `more` in the others.
        min_fencing_token: The lowest token to issue from now on. It is needed only if a node's
            clock is or was wrong. The default is the Unix time in microseconds. Example:
            1798279235373045
        request_id: An idempotency key. For 10 minutes, a retry with the same key receives the
            original response. Example: "restore-1"
    """

    part: Literal["whole", "more", "last"] = "whole"
    min_fencing_token: MinToken | None = None
    request_id: Name | None = None


class RestoreResult(msgspec.Struct):
    """The response of `POST /admin/restore`.

    Attributes:
        status: Always `restored`.
        min_fencing_token: No later fencing token is lower. Example: 1798279235373045
    """

    status: Literal["restored"]
    min_fencing_token: int


def is_intact(backup: Backup) -> bool:
    """Return whether a backup matches its checksum, which does not depend on JSON formatting."""
    digest = hashlib.sha256(b"%d" % backup.last_fencing_token)
    for hold in backup.holds:
        digest.update(msgspec.json.encode(hold))
    return digest.hexdigest() == backup.checksum
