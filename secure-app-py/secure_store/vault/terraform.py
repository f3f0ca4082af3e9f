"""Terraform's `http` backend: a state is the value of `terraform/<name>`, its lock that of
`terraform/<name>.lock`.

A lock is what Terraform says of who holds it, written only where there is none: two cannot. A state
is written only while that lock stands, or none does (one transaction). Everything is the primary's:
who plans on an old state undoes the newest.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping
from typing import Annotated

import msgspec

from secure_store.api import access
from secure_store.api.operations import decide, not_found
from secure_store.api.request import Answer, Asked, Dialect
from secure_store.api.schemas import checked_key, compact, read_values
from secure_store.core.plan import CheckOp, DeleteOp, Op, OpFailed, SetOp
from secure_store.core.policy import Verb
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system.offload import offloaded

LOCK = ".lock"
TRIES = 16
DONE = Answer(b"")


class _Holder(msgspec.Struct, frozen=True):
    ID: Annotated[str, msgspec.Meta(min_length=1)]  # (an empty one is that of who has no lock)


_holder = msgspec.json.Decoder(_Holder)


def find_token(headers: Mapping[str, str]) -> str:
    """Terraform knows passwords only: the token is one, whatever the user's name."""
    scheme, _, given = headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return access.bearer(headers)
    try:
        return base64.b64decode(given, validate=True).decode().partition(":")[2]
    except (binascii.Error, UnicodeDecodeError):
        return ""


def refusal(asked: Asked, e: ApiError) -> Answer:
    return Answer(e.body(), e.status, e.headers)


DIALECT = Dialect(find_token, refusal)


def _begin(asked: Asked, verb: Verb) -> str:
    """The state's key. Raises ApiError 400, 403 or 421."""
    name = asked.names["name"]
    if name.endswith(LOCK):
        raise ApiError(400, "Invalid field", field="name", detail=f"{LOCK} is for locks")
    checked_key(f"terraform/{name}{LOCK}", "name")
    key = asked.key = f"terraform/{name}"
    access.require(asked, verb, key)
    access.require_primary(asked.service)
    return key


async def _lock(asked: Asked, key: str) -> tuple[int, bytes, str]:
    """(version, what is said of the holder, its ID) of a state's lock; version 0: nobody has it."""
    await asked.service.settled(key + LOCK)
    found = asked.service.read(key + LOCK, None)
    if found is None:
        return 0, b"", ""
    try:
        return *found, _holder.decode(found[1]).ID
    except msgspec.MsgspecError:  # somebody has written something else there
        return *found, ""


async def read(asked: Asked) -> Answer:
    key = _begin(asked, "read")
    await asked.service.settled(key)
    found = asked.service.read(key, None)
    if found is None:
        raise not_found()
    return Answer(found[1], headers=asked.reading())


async def write(asked: Asked) -> Answer:
    state = await _whole_body(asked, "state")
    key = _begin(asked, "write")
    return await _change(asked, key, SetOp(key, state))


async def delete(asked: Asked) -> Answer:
    key = _begin(asked, "delete")
    return await _change(asked, key, DeleteOp(key))


async def _change(asked: Asked, key: str, op: Op) -> Answer:
    """Do it under the lock that the request names, or without one."""
    named = asked.query().get("ID", "")
    for _ in range(TRIES):
        version, info, holder = await _lock(asked, key)
        if version and holder != named:
            return Answer(info, 423)
        if named and not version:
            raise ApiError(409, "The lock is no longer held", ID=named)
        try:
            _, headers = await decide(asked, (CheckOp(key + LOCK, version), op), is_lenient=True)
        except OpFailed:  # the lock has changed hands meanwhile: look again
            continue
        return Answer(b"", 200, headers)
    raise ApiError(503, "The lock changes too often", definite=True)


async def lock(asked: Asked) -> Answer:
    info, wanted = await _asked_lock(asked)
    key = _begin(asked, "write")
    for _ in range(TRIES):
        version, held, holder = await _lock(asked, key)
        if version:  # (who asks again has not heard the first answer)
            return DONE if holder == wanted else Answer(held, 423)
        try:
            await decide(asked, (SetOp(key + LOCK, info, expected=0),))
        except OpFailed:
            continue
        return DONE
    raise ApiError(503, "The lock changes too often", definite=True)


async def unlock(asked: Asked) -> Answer:
    """Without a body it is for whoever holds it: so `terraform force-unlock` asks, up to 1.11."""
    wanted = (await _asked_lock(asked))[1] if asked.body else None
    key = _begin(asked, "write")
    for _ in range(TRIES):
        version, held, holder = await _lock(asked, key)
        if not version:
            return DONE
        if wanted not in (None, holder):
            return Answer(held, 409)
        try:
            await decide(asked, (DeleteOp(key + LOCK, version),))
        except OpFailed:
            continue
        return DONE
    raise ApiError(503, "The lock changes too often", definite=True)


async def _asked_lock(asked: Asked) -> tuple[bytes, str]:
    """What Terraform says of a lock, and its ID. Raises ApiError 400."""
    wanted = (await read_values(asked, _Holder)).ID
    return await _whole_body(asked, "lock"), wanted


async def _whole_body(asked: Asked, field: str) -> bytes:
    """As a value. Raises ApiError 400 or 413."""
    return await offloaded(compact, bytes(await read_values(asked, msgspec.Raw)), field)
