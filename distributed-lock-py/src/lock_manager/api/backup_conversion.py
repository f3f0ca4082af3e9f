"""The conversion of snapshots to backups, and of backups to `Restore` commands.

The leader starts the snapshot for a backup after a linearizable read. A restore goes through the
log, in parts, so the new cluster bootstraps as usual and no file has to be copied to each node.
"""

import hashlib
import time
from collections.abc import Iterator

import msgspec

from lock_manager.api.backup import BackupHold, RestoreBody, is_intact
from lock_manager.api.schemas import check_name, check_value
from lock_manager.core.locks.commands import (
    HoldOptions,
    LockRequest,
    Restore,
    RestoredHold,
)
from lock_manager.core.locks.snapshot import export_holds
from lock_manager.node.token_floor import choose_token_floor, clock_error, current_time
from lock_manager.vendor.nodekit.http.errors import ApiError

# A restore is rejected if this node's clock is further behind the backup's creation time.
MAX_CLOCK_SKEW_S = 5.0


def encode_backup(snapshot: bytes) -> Iterator[bytes]:
    """Convert a snapshot of the state machine to a `Backup`, in small chunks of JSON."""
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
