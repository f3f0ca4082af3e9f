"""Loading of the holds in a backup into the lock table.

Holds, weights and reservations are defined in `state`.
"""

from lock_manager.core.locks.commands import Restore, RestoredHold, validation_error
from lock_manager.core.locks.state import FULL_WEIGHT, Hold, placeholder_id, weight_of
from lock_manager.core.locks.table import LockTable


def load_holds(table: LockTable, command: Restore) -> str:
    """Add all the holds of a command to the table, or none of them.

    A hold that is already in the table is skipped, so an interrupted restore can start again from
    its first part.

    Returns:
        An empty string on success, or else a description of what is invalid.
    """
    new_holds = [
        restored
        for restored in command.holds
        if table.hold_of(restored.request.lock_name, _table_client_id(restored)) is None
    ]
    problem = _find_problem(table, new_holds, command.token_floor)
    if problem:
        return problem
    for restored in new_holds:
        request, options, token = restored.request, restored.options, restored.fencing_token
        hold = Hold(
            request.lock_name,
            restored.client_id,
            weight_of(request),
            token,
            token,
            ttl_ms=restored.ttl_ms,
            expires_ms=table.now_ms + restored.ttl_ms if restored.ttl_ms else 0,
            value=options.value,
            keep_until_ms=table.now_ms + options.min_hold_ms if options.min_hold_ms else 0,
        )
        if restored.is_released:
            table.reserve(hold, request.limit)
        else:
            table.insert(hold, request.limit)
    return ""


def _table_client_id(restored: RestoredHold) -> str:
    if restored.is_released:
        return placeholder_id(restored.client_id, restored.fencing_token)
    return restored.client_id


def _find_problem(table: LockTable, holds: list[RestoredHold], token_floor: int) -> str:
    """Return why the holds cannot be added to the table, or an empty string if they can."""
    usage: dict[str, tuple[int, int]] = {}  # The limit and the load, by lock name.
    holders: set[tuple[str, str]] = set()
    for restored in holds:
        request, name = restored.request, restored.request.lock_name
        if problem := validation_error((request,)):
            return f"lock {name!r}: {problem}"
        if not 0 < restored.fencing_token <= token_floor:
            return f"lock {name!r}: fencing token {restored.fencing_token} was never issued"
        if restored.is_released and not restored.options.min_hold_ms:
            return f"lock {name!r}: a released hold needs a minimum hold time"
        holder = (name, _table_client_id(restored))
        if holder in holders:
            return f"lock {name!r}: client {restored.client_id!r} is listed twice"
        holders.add(holder)
        lock = table.locks.get(name)
        limit, load = usage.get(name) or ((lock.limit, lock.load) if lock else (request.limit, 0))
        load += weight_of(request)
        if limit != request.limit or load > (limit or FULL_WEIGHT):
            return f"lock {name!r}: its holders conflict"
        usage[name] = (limit, load)
    return ""
