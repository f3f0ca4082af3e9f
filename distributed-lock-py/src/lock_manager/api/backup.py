"""The backup format, and its conversion from snapshots and to `Restore` commands.

A backup is one JSON document with the holds and the last fencing token at one log index. It does
not contain the cluster's members, so it can be restored into a cluster of any size. It does not
contain waiters either, because their connections end with the old cluster.

The leader starts the snapshot for a backup after a linearizable read. A restore goes through the
log, in parts, so the new cluster bootstraps as usual and no file has to be copied to each node.
"""

import hashlib
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from lock_manager.api.schemas import MinToken, Name, Token, check_name, check_value
from lock_manager.core.locks.commands import (
    HoldOptions,
    LockRequest,
    LockType,
    Restore,
    RestoredHold,
)
from lock_manager.node.token_floor import choose_token_floor, clock_error, current_time
from lock_manager.vendor.nodekit.http.errors import ApiError

# A restore is rejected if this node's clock is further behind the backup's creation time.
MAX_CLOCK_SKEW_S = 5.0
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


def encode_backup(snapshot: bytes) -> Iterator[bytes]:
    """Convert a snapshot of the state machine to a `Backup`, in small chunks of JSON."""
    # The `backup` and `restore` commands import this module, and need no state machine.
    from lock_manager.core.locks.snapshot import export_holds

    last_token, groups = export_holds(snapshot)
    digest = hashlib.sha256(b"%d" % last_token)
    yield b'{"format":1,"created_at":%s,' % msgspec.json.encode(current_time())
    yield b'"last_fencing_token":%d,"holds":[' % last_token
    separator = b"\n"
    for group in filter(None, groups):
        rows = [msgspec.json.encode(_to_backup_hold(hold)) for hold in group]
        digest.update(b"".join(rows))
        yield separator + b",\n".join(rows)
        separator = b",\n"
    yield b'\n],"checksum":"%s"}\n' % digest.hexdigest().encode()


def _to_backup_hold(hold: RestoredHold) -> BackupHold:
    request, options = hold.request, hold.options
    return BackupHold(
        request.lock_name,
        hold.client_id,
        request.lock_type,
        hold.fencing_token,
        request.permits,
        request.limit,
        hold.ttl_ms,
        options.value,
        options.min_hold_ms,
        hold.is_released,
    )


def restore_command(body: RestoreBody) -> Restore:
    """Build a `Restore` command.

    Raises:
        ApiError: The body is invalid (400), or this node's clock is wrong (409).
    """
    if body.part == "whole" and not is_intact(body):
        detail = "Does not match the contents, so the backup is corrupt"
        raise ApiError(400, "Invalid field", field="checksum", detail=detail)
    depends_on_clock = (body.min_fencing_token or 0) <= body.last_fencing_token
    if depends_on_clock and time.time() + MAX_CLOCK_SKEW_S < body.created_at.timestamp():
        raise clock_error(f"the backup was created at {body.created_at.isoformat()}")
    holds = tuple(
        RestoredHold(
            check_name(hold.client_id, f"holds[{index}].client_id"),
            LockRequest(
                check_name(hold.lock_name, f"holds[{index}].lock_name"),
                hold.lock_type,
                hold.permits,
                hold.limit,
            ),
            hold.fencing_token,
            hold.ttl_ms,
            HoldOptions(check_value(hold.value, f"holds[{index}].value"), hold.min_hold_ms),
            hold.released,
        )
        for index, hold in enumerate(body.holds)
    )
    token_floor = choose_token_floor(body.last_fencing_token, body.min_fencing_token)
    return Restore(body.checksum, token_floor, holds, body.part != "more", body.request_id or "")
