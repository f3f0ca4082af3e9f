"""Terraform's `http` backend.

A state is stored under the key `terraform/<name>`, and its lock under `terraform/<name>.lock`. The
lock's value is the lock document that Terraform sends. It is written only if the key does not
exist, so two runs cannot both hold it. A write of the state checks the lock in the same
transaction. Only the primary serves these routes, because a plan based on a stale state would undo
the newest changes.

Terraform lets users choose the method and the address of each request, so the method alone does not
identify the operation. The handlers therefore also examine the address and the body.
secure-app-py/docs/vault-reference.md lists the accepted combinations.
"""

import asyncio
import base64
import binascii
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import msgspec

from secure_store.api.keys import large_values
from secure_store.api.keys.operations import not_found, retry_conditional_write, submit_write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import Dialect, RequestContext, Response
from secure_store.api.schemas import (
    MAX_VALUE_BYTES,
    compact,
    decode_body,
    read_large_json,
    validate_key,
)
from secure_store.core.access.policy import Verb
from secure_store.core.access.tokens import Principal
from secure_store.core.keyspace.plan import CheckOp, DeleteOp, Op, SetOp
from secure_store.vendor.nodekit.http import json_body
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.system.offload import Worker, run_offloaded

KEY_PREFIX = "terraform/"
LOCK_SUFFIX = ".lock"
MAX_STATE_BYTES = 32 << 20
CONTENTION_ERROR = "The lock changes too often"
PAGE_SIZE = 1000
# By default, Terraform retries a request only twice. The two pauses must outlast a failover.
RETRY_AFTER_S = "3"
OK = Response(b"")
# Used to search for a lock by its ID, which must not depend on the caller's `list` permission.
_LOCK_FINDER = Principal("", ("admin",))
# Large states get a process of their own, because one can keep it busy for seconds. The shared
# worker stays free for other requests. The process starts on first use.
_state_worker = Worker()


class _LockDocument(msgspec.Struct, frozen=True):
    # An empty ID would match the requests of clients that hold no lock.
    ID: Annotated[str, msgspec.Meta(min_length=1)]


class _Document(msgspec.Struct, frozen=True):
    """The fields that distinguish a state from a lock document."""

    ID: str | None = None
    version: int | None = None
    serial: int | None = None
    encrypted_data: str | None = None  # OpenTofu's encrypted states have no version.

    @property
    def is_state(self) -> bool:
        return (self.version, self.serial, self.encrypted_data) != (None, None, None)


@dataclass(frozen=True, slots=True)
class _Lock:
    """The stored lock of a state. `version` is 0 if the state is not locked."""

    key: str
    version: int = 0
    document: bytes = b""
    id: str = ""


_decode_lock = msgspec.json.Decoder(_LockDocument).decode
_decode_document = partial(decode_body, struct=_Document, limit_depth=False)


def find_token(headers: Mapping[str, str]) -> str:
    """Return the request's token. Terraform sends it as a password, with any user name."""
    scheme, _, credentials = headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "basic":
        return access.bearer_token(headers)
    try:
        return base64.b64decode(credentials, validate=True).decode().partition(":")[2]
    except binascii.Error, UnicodeDecodeError:
        return ""


def error_response(request: RequestContext, error: ApiError) -> Response:
    """Render an error in the store's own format."""
    headers = error.headers
    if error.status == 503:
        headers = (*(h for h in headers if h[0] != "Retry-After"), ("Retry-After", RETRY_AFTER_S))
    return Response(error.to_json(), error.status, headers)


DIALECT = Dialect(find_token, error_response, is_always_forwarded=True)


async def read(request: RequestContext) -> Response:
    """Return the current state."""
    if request.body:
        # Terraform would take a 200 response to mean that it holds the lock.
        raise ApiError(400, "Invalid request", detail="GET cannot lock: use LOCK, POST or PUT")
    key = _authorize(request, "read", _state_key(request))
    await request.node.reader.wait_until_decided(key)
    stored = request.read_value(key, None)
    if stored is None:
        raise not_found()
    state = await large_values.resolve(request.node, stored[1])
    return Response(state, headers=request.read_headers())


async def write(request: RequestContext) -> Response:
    """Store a state, or change its lock if the body is a lock document."""
    is_unlock_address = request.path_params["name"].endswith("/unlock")
    if is_unlock_address and not request.body:
        return await unlock(request)
    is_large = len(request.body) > MAX_VALUE_BYTES  # Only a state can be that large.
    if is_large or (document := await run_offloaded(_decode_document, request.body)).is_state:
        return await _write_state(request, is_large=is_large)
    if document.ID is None:
        raise _not_a_state_error()
    return await (unlock(request) if is_unlock_address else lock(request))


async def _write_state(request: RequestContext, *, is_large: bool) -> Response:
    key = _authorize(request, "write", _state_key(request))
    data, is_compressed = await (
        asyncio.get_running_loop().run_in_executor(
            _state_worker.thread, _state_worker.run, partial(_prepare_state, request.body)
        )
        if is_large
        else run_offloaded(_prepare_state, request.body)
    )
    if not is_compressed:
        return await _change_state(request, key, SetOp(key, data))
    return await _change_state(request, key, *await large_values.upload(request.node, key, data))


def _prepare_state(body: bytes) -> tuple[bytes, bool]:
    """Validate a state, and return the data to store and whether that data is compressed.

    Terraform has already changed the infrastructure, so the limits of an ordinary value must not
    reject its state. A state that exceeds their size, depth or range of numbers is compressed.
    """
    if not _decode_document(body).is_state:
        raise _not_a_state_error()
    text = msgspec.json.format(json_body.normalize(body), indent=-1)
    if len(text) <= MAX_VALUE_BYTES and not json_body.is_too_deep(text):
        with suppress(ApiError):  # The text is valid JSON, so only a limit can reject it.
            return compact(text), False
    return large_values.compress(text), True


def _not_a_state_error() -> ApiError:
    detail = "The body is not a Terraform state: it has neither a version nor a serial"
    return ApiError(400, "Invalid field", field="state", detail=detail)


async def delete(request: RequestContext) -> Response:
    """Delete a state, or release its lock if the request is an unlock request."""
    # `terraform force-unlock` sends the checksum of an empty body. Deleting a state does not.
    if request.body or "Content-MD5" in request.headers:
        return await unlock(request)
    key = _state_key(request)
    # An address such as `<state>/lock` means "unlock", unless a state is stored under that name.
    if key != _locked_state_key(key) and await _current_version(request, key) == 0:
        return await unlock(request)
    _authorize(request, "delete", key)
    return await _change_state(request, key, DeleteOp(key))


async def lock(request: RequestContext) -> Response:
    """Acquire a state's lock, or return the holder's lock document with status 423."""
    request.action = "terraform/lock"
    lock_id = (await read_large_json(request, _LockDocument)).ID
    document = await run_offloaded(compact, json_body.normalize(request.body), "lock")
    key = _authorize(request, "write", _locked_state_key(_state_key(request)))

    async def attempt() -> Response:
        current_lock = await _read_lock(request, key + LOCK_SUFFIX)
        if current_lock.version:
            # A matching ID means that the holder is retrying after a lost response.
            return OK if current_lock.id == lock_id else Response(current_lock.document, 423)
        await submit_write(request, (SetOp(current_lock.key, document, expected=0),))
        return OK

    return await retry_conditional_write(attempt, CONTENTION_ERROR)


async def unlock(request: RequestContext) -> Response:
    """Release a state's lock.

    A request without a body releases the lock of any holder. `terraform force-unlock` sends such a
    request up to version 1.11.
    """
    request.action = "terraform/unlock"
    lock_id = (await read_large_json(request, _LockDocument)).ID if request.body else None
    key = _authorize(request, "write", _locked_state_key(_state_key(request)))

    async def attempt() -> Response:
        current_lock = await _read_lock(request, key + LOCK_SUFFIX)
        if not current_lock.version:
            return OK
        if lock_id not in (None, current_lock.id):
            return Response(current_lock.document, 409)
        await submit_write(request, (DeleteOp(current_lock.key, current_lock.version),))
        return OK

    return await retry_conditional_write(attempt, CONTENTION_ERROR)


async def _change_state(request: RequestContext, key: str, *ops: Op) -> Response:
    """Apply `ops` if the caller holds the lock, or names no lock while the state is unlocked."""
    lock_id = request.query().get("ID", "")

    async def attempt() -> Response:
        state_lock = await _read_lock(request, _locked_state_key(key) + LOCK_SUFFIX)
        if state_lock.version and state_lock.id != lock_id:
            return Response(state_lock.document, 423)
        locks = [state_lock]
        if lock_id and not state_lock.version:
            locks.append(await _find_lock(request, lock_id))
        checks = (CheckOp(held_lock.key, held_lock.version) for held_lock in locks)
        _, headers = await submit_write(request, (*checks, *ops), ignore_missing=True)
        return Response(b"", 200, headers)

    return await retry_conditional_write(attempt, CONTENTION_ERROR)


async def _find_lock(request: RequestContext, lock_id: str) -> _Lock:
    """Find a lock that was acquired at an unrelated address. Raise ApiError 409 if it is not held.

    A lock request does not name its state, so an unrelated lock address cannot be rejected in time.
    Rejecting the state instead would lose track of resources that Terraform has already created.
    """
    node = request.node
    after: str | None = ""
    while after is not None:
        page = node.reader.list_keys(_LOCK_FINDER, KEY_PREFIX, after, PAGE_SIZE)
        for key in page.keys:
            if (
                key.endswith(LOCK_SUFFIX)
                and (stored_lock := await _read_lock(request, key)).id == lock_id
            ):
                return stored_lock
        after = page.next and (node.reader.cursor_key(page.next) or page.next)
    raise ApiError(409, "The lock is no longer held", ID=lock_id)


def _state_key(request: RequestContext) -> str:
    """Return the key that the request's address names. Raise ApiError 400 if it is invalid."""
    key = KEY_PREFIX + request.path_params["name"]
    if key.endswith(LOCK_SUFFIX):
        detail = f"Names that end in {LOCK_SUFFIX} are reserved for locks"
        raise ApiError(400, "Invalid field", field="name", detail=detail)
    validate_key(key + LOCK_SUFFIX, "name")
    return key


def _locked_state_key(key: str) -> str:
    """Return the key of the state to which a lock address such as `<state>/lock` belongs."""
    parent, _, last_segment = key.rpartition("/")
    return parent if last_segment in ("lock", "unlock") and parent.startswith(KEY_PREFIX) else key


def _authorize(request: RequestContext, verb: Verb, key: str) -> str:
    """Check the permission and this node's role, and return `key`. Raise ApiError 403 or 421."""
    request.key = key
    access.require(request, verb, key)
    access.require_primary(request.node)
    return key


async def _current_version(request: RequestContext, key: str) -> int:
    """Return the current version of a key, or 0 if it has no value."""
    await request.node.reader.wait_until_decided(key)
    stored = request.node.reader.read(key, None)
    return 0 if stored is None else stored[0]


async def _read_lock(request: RequestContext, lock_key: str) -> _Lock:
    await request.node.reader.wait_until_decided(lock_key)
    stored = request.node.reader.read(lock_key, None)
    if stored is None:
        return _Lock(lock_key)
    try:
        return _Lock(lock_key, *stored, _decode_lock(stored[1]).ID)
    except msgspec.MsgspecError:  # Another client has stored an unrelated value under this key.
        return _Lock(lock_key, *stored)
