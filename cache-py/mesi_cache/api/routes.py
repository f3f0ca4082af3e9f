"""The HTTP handlers, which decode a request and call the node. See also `route_table.py`.

Single-key handlers use a callback instead of a future, so that they respond in the same event loop
iteration in which the result becomes known. A future would resume in the next iteration, behind any
work that arrived in the meantime.

A request with thousands of JSON elements is parsed in a helper process, because it would block the
event loop for up to 400 ms. An embedded node parses such requests itself, because the host
program's executable may not be a Python interpreter.
"""

import logging
import re
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Literal, cast

import msgspec

from mesi_cache.api import responses, schemas
from mesi_cache.api.responses import batch_item, read_body, response_body, unavailable
from mesi_cache.api.schemas import check_key, decode_json, queried_write_id
from mesi_cache.clock import now_ms
from mesi_cache.core.records import Delete, Operation, Write
from mesi_cache.core.step import FORGOTTEN_REASON, Found, Response, Unavailable
from mesi_cache.core.stored_form import (
    MAX_PREFIX_BYTES,
    UNREADABLE,
    UNSAFE_KEY_REASON,
    is_safe_path,
    shorten_key,
    unwrap_bytes,
    wrap_bytes,
)
from mesi_cache.errors import ListingUnsupportedError
from mesi_cache.metrics import Metrics
from mesi_cache.node import compound
from mesi_cache.node.explain import describe_response
from mesi_cache.node.node import NodeDriver
from mesi_cache.transport.peers import PEER_JOIN, PEER_NAME
from mesi_cache.vendor.nodekit.config.cluster_secret import SECRET_HEADER, ClusterSecret
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.json_body import convert_query
from mesi_cache.vendor.nodekit.http.request import Request, parse_query
from mesi_cache.vendor.nodekit.http.routes import PreparedRead, Route
from mesi_cache.vendor.nodekit.observability.logs import PacedLog
from mesi_cache.vendor.nodekit.system.offload import is_expensive_to_parse, run_offloaded

MAX_READ_BYTES = 4 << 20  # Size limit of a /mread response. The last value may exceed it.
# Number of keys per chunk of a /mread. The first chunk is small, because the sizes of the values
# are not known until they have been read.
FIRST_READ_CHUNK, MAX_READ_CHUNK = 64, 256
_SIMPLE_READ = re.compile(r"/read\?key=([A-Za-z0-9._~:/@,-]{1,64})", re.ASCII)

type MaybeCoroutine = Coroutine[Any, Any, None] | None  # None if the handler did not need to await.


class Handlers:
    """The HTTP handlers of one node.

    Args:
        node: The node.
        metrics: Receives request latencies.
        scheme: "http" or "https", used to complete member addresses.
        secret: The cluster secret, which is required for membership changes.
        has_http_origin: Whether the store accepts only keys that are safe as URL paths.
        offload_parsing: Whether a child process may parse large bodies. Embedded nodes disable it.
        log_level: The level at which reads and writes of single keys are logged.
    """

    def __init__(
        self,
        node: NodeDriver,
        metrics: Metrics,
        scheme: str,
        secret: ClusterSecret | None,
        *,
        has_http_origin: bool = False,
        offload_parsing: bool = False,
        log_level: int = logging.INFO,
    ) -> None:
        self._log = PacedLog(logging.getLogger(__name__), log_level)
        self._has_http_origin = has_http_origin
        self._offload_parsing = offload_parsing
        self._node = node
        self._metrics = metrics
        self._scheme = scheme
        self._secret = secret

    def _to_stored_key(self, key: str, field: str = "key") -> str:
        """Return the stored form of a key, or raise a 400 `ApiError` if the store rejects it."""
        stored_key = shorten_key(key)
        if self._has_http_origin and not is_safe_path(stored_key):
            raise ApiError(400, "Unsafe key", field=field, detail=UNSAFE_KEY_REASON)
        return stored_key

    def _parse_read_target(self, target: str) -> tuple[str, str]:
        """Return the key in the target of a GET request, and its stored form."""
        if simple_read := _SIMPLE_READ.fullmatch(target):  # It needs no decoding or size check.
            key = simple_read[1]
        else:
            key = check_key(convert_query(parse_query(target), schemas.KeyQuery).key)
        return key, self._to_stored_key(key)

    # --- Single keys ---

    def read(self, request: Request) -> None:
        """Handle `GET /read`."""
        key, stored_key = self._parse_read_target(request.target)
        hit = self._node.lookup(stored_key)
        if hit is not None:
            request.respond(self._encode_response(key, None, hit))
        else:
            self._node.begin(
                stored_key,
                None,
                _ResponseWriter(request, key, None, self._metrics, self._encode_response),
            )

    def prepare_read(self, target: str) -> PreparedRead | None:
        """Return a function that serves hits for repetitions of one `GET /read` request."""
        try:
            key, stored_key = self._parse_read_target(target)
        except ApiError:
            return None
        return partial(self._encode_hit, key, stored_key)

    def _encode_hit(self, key: str, stored_key: str) -> bytes | None:
        # This is the node's hottest path, so it avoids the dispatch in `_encode_response`.
        hit = self._node.lookup(stored_key)
        if hit is None or hit.value == UNREADABLE:
            return None
        if self._log.admit():
            self._log.write(describe_response(key, hit))
        return msgspec.json.encode(read_body(key, hit))

    def _encode_response(self, key: str, operation: Operation | None, response: Response) -> bytes:
        """Log the result of a request for one key, and return the body or raise `ApiError`."""
        if self._log.admit() and not isinstance(response, Unavailable):
            self._log.write(
                describe_response(
                    key, response, "DELETE" if isinstance(operation, Delete) else "WRITE"
                )
            )
        return msgspec.json.encode(response_body(key, operation, response))

    def write(self, request: Request) -> MaybeCoroutine:
        """Handle `POST /write`."""
        return self._handle_write(request, schemas.decode_write)

    def add(self, request: Request) -> MaybeCoroutine:
        """Handle `POST /add`."""
        return self._handle_write(request, schemas.decode_add)

    def cas(self, request: Request) -> MaybeCoroutine:
        """Handle `POST /cas`."""
        return self._handle_write(request, schemas.decode_cas)

    def delete(self, request: Request) -> MaybeCoroutine:
        """Handle `POST /delete`."""
        return self._handle_write(request, schemas.decode_delete)

    def incr(self, request: Request) -> MaybeCoroutine:
        """Handle `POST /incr`."""
        return self._handle_write(request, schemas.decode_incr)

    def _handle_write(
        self, request: Request, decode: Callable[[bytes], schemas.KeyOperation]
    ) -> MaybeCoroutine:
        """Start a write. Return a coroutine only if the body is large or has an idempotency key."""
        if self._offload_parsing and is_expensive_to_parse(request.body):
            return self._handle_large_write(request, decode)
        key, operation = decode(request.body)
        idempotency_key = schemas.idempotency_key(request.headers) if request.headers else None
        if idempotency_key is not None:
            return self._apply_write(request, key, operation, idempotency_key)
        write_id = queried_write_id(request.target)
        writer = _ResponseWriter(request, key, operation, self._metrics, self._encode_response)
        self._node.begin(self._to_stored_key(key), operation, writer, write_id)
        return None

    async def _handle_large_write(
        self, request: Request, decode: Callable[[bytes], schemas.KeyOperation]
    ) -> None:
        key, operation = await run_offloaded(decode, request.body)
        await self._apply_write(request, key, operation, schemas.idempotency_key(request.headers))

    async def _apply_write(
        self, request: Request, key: str, operation: Operation, idempotency_key: str | None
    ) -> None:
        write_id = queried_write_id(request.target)
        response = await self._node.change(
            self._to_stored_key(key), operation, idempotency_key, write_id
        )
        request.respond(self._encode_response(key, operation, response))

    async def touch(self, request: Request) -> None:
        """Handle `POST /touch`."""
        body = decode_json(request.body, schemas.Touch)
        key = check_key(body.key)
        write_id = queried_write_id(request.target)
        response = await compound.touch(self._node, self._to_stored_key(key), body.ttl_ms, write_id)
        if isinstance(response, Unavailable):
            raise unavailable(response, key)
        if response.outcome.status == "absent":
            raise ApiError(404, "Key not found")
        request.respond(
            msgspec.json.encode(responses.VersionResponse("ok", key, response.outcome.version))
        )

    # --- Binary values ---

    async def read_bytes(self, request: Request) -> None:
        """Handle `GET /bytes`."""
        key, stored_key = self._parse_read_target(request.target)
        response = self._node.lookup(stored_key) or await self._node.read(stored_key)
        response_body(key, None, response)  # Raises the same errors as `GET /read`.
        content = unwrap_bytes(response.value) if isinstance(response, Found) else None
        if content is None:
            raise ApiError(409, "Value is not binary", key=key, detail="Read it with GET /read")
        request.respond(content, content_type=responses.BINARY)

    async def write_bytes(self, request: Request) -> None:
        """Handle `PUT /bytes`."""
        query = convert_query(request.query(), schemas.WriteBytesQuery)
        key, operation = check_key(query.key), Write(wrap_bytes(request.body), query.ttl_ms or 0)
        idempotency_key = schemas.idempotency_key(request.headers)
        response = await self._node.change(self._to_stored_key(key), operation, idempotency_key)
        written = cast("responses.WriteResponse", response_body(key, operation, response))
        request.respond(msgspec.json.encode(responses.VersionResponse("ok", key, written.version)))

    # --- Batches ---

    async def mread(self, request: Request) -> None:
        """Handle `POST /mread`. Read in chunks until the response reaches its size limit."""
        keys = _decode_keys(request.body)
        stored_keys = [self._to_stored_key(key, f"keys[{i}]") for i, key in enumerate(keys)]
        results: list[object] = []
        size, chunk_size = 0, FIRST_READ_CHUNK
        while len(results) < len(keys) and size < MAX_READ_BYTES:
            chunk = slice(len(results), len(results) + chunk_size)
            reads = await self._node.read_many(stored_keys[chunk])
            for key, response in zip(keys[chunk], reads, strict=True):
                if size < MAX_READ_BYTES:
                    results.append(batch_item(key, None, response))
                    size += len(response.value) if isinstance(response, Found) else 0
            # Estimate how many more values fit from the average size so far.
            chunk_size = (MAX_READ_BYTES - size) * len(results) // max(1, size)
            chunk_size = min(max(1, chunk_size), MAX_READ_CHUNK)
        results += [{"key": key, "error": "Answer is full"} for key in keys[len(results) :]]
        request.respond(msgspec.json.encode({"results": results}))

    async def mwrite(self, request: Request) -> None:
        """Handle `POST /mwrite`."""
        decode = schemas.decode_write_many
        changes = (
            await run_offloaded(decode, request.body)
            if self._offload_parsing
            else decode(request.body)
        )
        await self._apply_batch(request, changes, "items[{}].key")

    async def mdelete(self, request: Request) -> None:
        """Handle `POST /mdelete`."""
        await self._apply_batch(
            request, [(key, Delete()) for key in _decode_keys(request.body)], "keys[{}]"
        )

    async def _apply_batch(
        self, request: Request, changes: Sequence[schemas.KeyOperation], field_format: str
    ) -> None:
        writes = await self._node.change_many(
            [
                (self._to_stored_key(key, field_format.format(i)), operation)
                for i, (key, operation) in enumerate(changes)
            ],
            schemas.item_write_ids(queried_write_id(request.target), len(changes)),
        )
        results = [
            batch_item(key, operation, response)
            for (key, operation), response in zip(changes, writes, strict=True)
        ]
        request.respond(msgspec.json.encode({"results": results}))

    async def cancel(self, request: Request) -> None:
        """Handle `POST /cancel`."""
        body = decode_json(request.body, schemas.CancelWrites)
        keys = _check_keys(body.keys)
        write_ids = schemas.item_write_ids(schemas.parse_write_id(body.write_id), len(keys))
        # No key is rejected here, because a client would conclude that its write had no effect.
        cancels = await self._node.cancel_writes([shorten_key(key) for key in keys], write_ids)
        if cancels is None:
            raise ApiError(409, "Cannot cancel writes", detail="The cluster keeps no backups")
        results, failures = [], []
        for key, response in zip(keys, cancels, strict=True):
            if isinstance(response, Unavailable):
                failures.append((response, key))
            else:
                results.append(responses.cancel_result(key, response.outcome))
        if failures:  # From `FORGOTTEN_REASON`, a client concludes that no key can still change.
            raise unavailable(*min(failures, key=lambda each: each[0].reason == FORGOTTEN_REASON))
        request.respond(msgspec.json.encode(responses.CancelResponse(results)))

    async def clear(self, request: Request) -> None:
        """Handle `POST /clear`."""
        body = decode_json(request.body, schemas.Clear)
        prefix = check_key(body.prefix, "prefix", MAX_PREFIX_BYTES)
        try:
            progress = await compound.clear_step(
                self._node, prefix, body.cursor, queried_write_id(request.target)
            )
        except ListingUnsupportedError as e:
            raise ApiError(501, "Cannot list keys", detail=str(e)) from None
        if isinstance(progress, Unavailable):
            raise unavailable(progress, prefix)
        if progress.next_cursor is None:
            request.respond(msgspec.json.encode(responses.ClearResponse("ok", *progress)))
        else:
            request.respond(msgspec.json.encode(responses.ClearResponse("partial", *progress)), 202)

    # --- Diagnostics ---

    async def lines(self, request: Request) -> None:
        """Handle `GET /lines`."""
        params = convert_query(request.query(), schemas.LinesQuery)
        request.respond(await self._node.diagnostics.lines(params.most, params.after))

    async def directory(self, request: Request) -> None:
        """Handle `GET /directory`."""
        key, stored_key = self._parse_read_target(request.target)
        entry = await self._node.diagnostics.directory(stored_key)
        if isinstance(entry, Unavailable):
            raise unavailable(entry, key)
        request.respond(msgspec.json.encode(entry))

    async def copies(self, request: Request) -> None:
        """Handle `GET /copies`."""
        params = convert_query(request.query(), schemas.CopiesQuery)
        request.respond(
            msgspec.json.encode(await self._node.cluster_view.copies(params.search, params.after))
        )

    # --- Membership ---

    def members(self, request: Request) -> None:
        """Handle `GET /members`."""
        request.respond(msgspec.json.encode(self._node.membership.describe()))

    async def join(self, request: Request) -> None:
        """Handle `POST /admin/join`, and the request of a node that was started with `--join`."""
        check_secret(request, self._secret)
        addr = decode_json(request.body, schemas.Join).addr
        await self._change_members(request, "join", addr, lost=False)

    async def leave(self, request: Request) -> None:
        """Handle `POST /admin/leave`."""
        check_secret(request, self._secret)
        body = decode_json(request.body, schemas.Leave)
        await self._change_members(request, "leave", body.addr, lost=body.lost)

    async def _change_members(
        self, request: Request, kind: Literal["join", "leave"], addr: str, *, lost: bool
    ) -> None:
        urls = ",".join(
            f"{self._scheme}://{address}" if ":" in address and "://" not in address else address
            for address in (part.strip().rstrip("/") for part in addr.split(","))
        )
        status, body = await self._node.membership.request_change(kind, urls, lost=lost)
        request.respond(msgspec.json.encode(body), status)

    def peer_name(self, request: Request) -> None:
        """Return this node's member name and store to the coordinator that is admitting it."""
        check_secret(request, self._secret)
        request.respond(msgspec.json.encode({"name": self._node.name, "store": self._node.store}))

    def peer_routes(self) -> tuple[Route, ...]:
        """Return the routes for other members, which use the cluster secret instead of a token."""
        return (
            Route("GET", PEER_NAME, self.peer_name, "", None),
            Route("POST", PEER_JOIN, self.join, "", None, body=schemas.Join),
        )


def check_secret(request: Request, secret: ClusterSecret | None) -> None:
    """Raise a 403 `ApiError` unless the request carries the cluster secret."""
    if secret is not None and not secret.matches_headers(request.headers):
        raise ApiError(403, "Cluster secret required", header=SECRET_HEADER)


def _decode_keys(body: bytes) -> list[str]:
    return _check_keys(decode_json(body, schemas.ReadMany).keys)


def _check_keys(keys: list[str]) -> list[str]:
    return [check_key(key, f"keys[{i}]") for i, key in enumerate(keys)]


class _ResponseWriter:
    """A `Listener` that records the latency and sends the result as the HTTP response."""

    __slots__ = ("_encode", "_key", "_metrics", "_operation", "_request", "_started_ms")

    def __init__(
        self,
        request: Request,
        key: str,
        operation: Operation | None,
        metrics: Metrics,
        encode: Callable[[str, Operation | None, Response], bytes],
    ) -> None:
        self._encode = encode
        self._request = request
        self._key = key
        self._operation = operation
        self._metrics = metrics
        self._started_ms = now_ms()

    def done(self) -> bool:
        return not self._request.is_open

    def set_result(self, response: Response, /) -> None:
        operation = self._operation
        if not isinstance(response, Unavailable):  # Fast failures would hide an outage.
            latency = self._metrics.miss_ms if operation is None else self._metrics.write_ms
            latency.observe(now_ms() - self._started_ms)
        try:
            self._request.respond(self._encode(self._key, operation, response))
        except ApiError as error:
            self._request.reject(error)
