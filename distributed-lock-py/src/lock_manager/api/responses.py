"""Conversion of state machine replies to HTTP responses."""

from typing import assert_never

import msgspec

from lock_manager.api.backup import RestoreResult
from lock_manager.api.response_schemas import (
    AcquiredLock,
    AcquiredLocks,
    Grant,
    KeepaliveResult,
    ReleaseCount,
    ReleaseResult,
    WithdrawResult,
)
from lock_manager.core.locks.commands import Acquire, Command
from lock_manager.core.locks.dedup import MAX_CACHED_REPLIES, MAX_SESSIONS
from lock_manager.core.locks.replies import (
    Acquired,
    AlreadyWaiting,
    Deadlock,
    Done,
    Granted,
    KindMismatch,
    LeaseLost,
    LockBusy,
    Malformed,
    NotEmpty,
    NotHeld,
    Released,
    ReleasedMany,
    Renewed,
    Reply,
    RequestReused,
    Restored,
    RestoreInProgress,
    Superseded,
    TimedOut,
    TooManyRequests,
    WithdrawDone,
    Withdrawn,
)
from lock_manager.node.results import restore_in_progress_error
from lock_manager.vendor.nodekit.http.errors import ApiError


def response_body(command: Command, reply: Reply) -> msgspec.Struct | dict[str, object]:
    """Return the JSON body for a command's successful reply, or raise `ApiError` for any other."""
    match reply:
        case Acquired():
            return _acquired_body(reply)
        case Released(lock_name, client_id):
            return ReleaseResult("released", lock_name, client_id)
        case ReleasedMany(count):
            return ReleaseCount("released", count)
        case Renewed(locks, lost):
            if lost:
                raise ApiError(409, "Lease lost", status="lost", lost=lost, locks=locks)
            return KeepaliveResult("renewed", locks)
        case LockBusy(lock_name, holders):
            raise ApiError(409, "Lock is held", status="held", lock_name=lock_name, holders=holders)
        case TimedOut(lock_name):
            raise ApiError(409, "Timed out waiting for lock", status="timeout", lock_name=lock_name)
        case Withdrawn():
            raise ApiError(409, "Request was withdrawn", status="withdrawn")
        case WithdrawDone(found):
            return WithdrawResult("withdrawn", found)
        case Deadlock(cycle):
            raise ApiError(409, "Deadlock detected", status="deadlock", cycle=cycle)
        case LeaseLost(lost):
            raise ApiError(409, "Lease lost", status="lost", lost=lost)
        case KindMismatch(lock_name, limit):
            raise ApiError(
                409,
                "Lock is in use as another kind",
                status="kind",
                lock_name=lock_name,
                limit=limit,
                detail=_describe_kind_mismatch(command, reply),
            )
        case AlreadyWaiting(lock_name):
            raise ApiError(
                409,
                "Already waiting for lock in another way",
                status="waiting",
                lock_name=lock_name,
            )
        case NotHeld(lock_name, client_id):
            raise ApiError(409, "Lock not held", lock_name=lock_name, client_id=client_id)
        case RequestReused(request_id):
            raise ApiError(422, "Request id reused with another body", request_id=request_id)
        case Superseded():
            raise ApiError(
                422,
                "Request was superseded",
                detail="Its session has continued with a higher number",
            )
        case Malformed(problem):
            raise ApiError(400, "Invalid field", detail=problem)
        case TooManyRequests():
            raise ApiError(
                503,
                "Too many request ids to remember",
                headers={"Retry-After": "10"},
                definite=True,
                detail=f"The cluster keeps at most {MAX_CACHED_REPLIES:,} request IDs and "
                f"{MAX_SESSIONS:,} sessions, each for 10 minutes. Retry when some have expired.",
            )
        case Restored(min_fencing_token):
            return RestoreResult("restored", min_fencing_token)
        case NotEmpty(lock_count):
            raise ApiError(
                409,
                "Cluster is not empty",
                locks=lock_count,
                detail="Restore into a new cluster, before any client uses it",
            )
        case RestoreInProgress():
            raise restore_in_progress_error()
        case Done():
            return {"status": "done"}
        case _:
            assert_never(reply)


def _describe_kind_mismatch(command: Command, reply: KindMismatch) -> str:
    """Name the kind in force and the requested one. The reply is stored, and has only the first."""
    requests = command.lock_requests if isinstance(command, Acquire) else ()
    requested = "".join(
        f", but was requested as {_describe_kind(request.limit)}"
        for request in requests
        if request.lock_name == reply.lock_name
    )
    return (
        f"{reply.lock_name} is {_describe_kind(reply.limit)}{requested}. "
        "That can change only while it has no holders or waiters"
    )


def _describe_kind(limit: int) -> str:
    return f"a semaphore with limit {limit}" if limit else "an exclusive or shared lock"


def _acquired_body(reply: Acquired) -> AcquiredLock | AcquiredLocks:
    if len(reply.locks) == 1:
        grant = reply.locks[0]
        return AcquiredLock(
            status="acquired",
            lock_name=grant.lock_name,
            lock_type=grant.lock_type,
            fencing_token=reply.fencing_token,
            permits=grant.permits if grant.limit else 0,
            limit=grant.limit,
            client_id=reply.client_id,
            expires_in_ms=reply.expires_in_ms,
        )
    return AcquiredLocks(
        status="acquired",
        locks=[_grant_body(grant) for grant in reply.locks],
        client_id=reply.client_id,
        fencing_token=reply.fencing_token,
        expires_in_ms=reply.expires_in_ms,
    )


def _grant_body(grant: Granted) -> Grant:
    return Grant(
        lock_name=grant.lock_name,
        lock_type=grant.lock_type,
        fencing_token=grant.fencing_token,
        permits=grant.permits if grant.limit else 0,
        limit=grant.limit,
    )
