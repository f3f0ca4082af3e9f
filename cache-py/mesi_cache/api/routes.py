"""The HTTP routes and their handlers, which decode a request and call the service.

Single-key handlers use a callback instead of a future, so that they respond in the same event loop
iteration in which the result becomes known. A future would resume in the next iteration, behind any
work that arrived in the meantime.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Callable, Coroutine
from typing import Any, Literal, cast

import msgspec

from mesi_cache.api import schemas
from mesi_cache.api.responses import answer_of, one_of_many, shown, unavailable
from mesi_cache.api.schemas import check_key, convert, decode_json, idempotency_key
from mesi_cache.api.service import Service
from mesi_cache.clock import now_ms
from mesi_cache.core.records import Operation
from mesi_cache.core.step import Found, Response, Unavailable
from mesi_cache.metrics import Metrics
from mesi_cache.vendor.nodekit.http.errors import ApiError
from mesi_cache.vendor.nodekit.http.health import not_ready
from mesi_cache.vendor.nodekit.http.request import Request
from mesi_cache.vendor.nodekit.http.routes import Handler, Route
from mesi_cache.vendor.nodekit.system.offload import is_expensive_to_parse, run_offloaded

CLUSTER_SECRET = "X-Cluster-Secret"  # noqa: S105 - a header name
MOST_READ_BYTES = 4 << 20  # Per /mread response. The last value may exceed it.
FIRST_READ, MOST_READ_AT_ONCE = 64, 256  # In keys. Value sizes are not known in advance.
PEER_NAME, PEER_JOIN = "/peer/name", "/peer/join"
_PLAIN_READ = re.compile(r"/read\?key=([A-Za-z0-9._~:/@,-]{1,64})", re.ASCII)
_read_many = msgspec.json.Decoder(schemas.ReadMany)
_join = msgspec.json.Decoder(schemas.Join)
_leave = msgspec.json.Decoder(schemas.Leave)
_encode = msgspec.json.Encoder().encode

Maybe = Coroutine[Any, Any, None] | None  # None if the handler did not need to await.


class Handlers:
    """The HTTP handlers of one node.

    Args:
        service: The node.
        metrics: Receives request latencies.
        scheme: "http" or "https", used to complete member addresses.
        secret: The cluster secret, which is required for membership changes.
        offload_parsing: Whether a child process may parse large bodies. Embedded nodes disable it.
    """

    def __init__(
        self,
        service: Service,
        metrics: Metrics,
        scheme: str,
        secret: bytes | None,
        *,
        offloads: bool = False,
    ) -> None:
        self._offloads = offloads
        self._service = service
        self._metrics = metrics
        self._scheme = scheme
        self._secret = secret

    # --- Single keys ---

    def read(self, call: Request) -> None:
        """Handle `GET /read`."""
        plain = _PLAIN_READ.fullmatch(call.target)  # Fast path: no decoding or validation needed.
        key = plain[1] if plain else check_key(convert(call.query(), schemas.KeyQuery).key)
        found = self._service.lookup(key)
        if found is not None:
            call.respond(_encode(shown(key, found)))
        else:
            self._service.begin(key, None, _Waiting(call, key, None, self._metrics))

    def write(self, call: Request) -> Maybe:
        """Handle `POST /write`."""
        return self._change(call, schemas.decode_write)

    def cas(self, call: Request) -> Maybe:
        """Handle `POST /cas`."""
        return self._change(call, schemas.decode_cas)

    def delete(self, call: Request) -> Maybe:
        """Handle `POST /delete`."""
        return self._change(call, schemas.decode_delete)

    def incr(self, call: Request) -> Maybe:
        """Handle `POST /incr`."""
        return self._change(call, schemas.decode_incr)

    def _change(self, call: Request, decode: Callable[[bytes], schemas.Asked]) -> Maybe:
        if self._offloads and is_expensive_to_parse(call.body):
            return self._change_large(call, decode)
        key, operation = decode(call.body)
        name = idempotency_key(call.headers) if call.headers else None
        if name is not None:
            return self._change_once(call, key, operation, name)
        self._service.begin(key, operation, _Waiting(call, key, operation, self._metrics))
        return None

    async def _change_large(self, call: Request, decode: Callable[[bytes], schemas.Asked]) -> None:
        key, operation = await run_offloaded(decode, call.body)
        await self._change_once(call, key, operation, idempotency_key(call.headers))

    async def _change_once(
        self, call: Request, key: str, operation: Operation, name: str | None
    ) -> None:
        answer = await self._service.change(key, operation, name)
        call.respond(_encode(answer_of(key, operation, answer)))

    # --- Batches ---

    async def mread(self, call: Request) -> None:
        """Handle `POST /mread`. Read in chunks until the response reaches its size limit."""
        asked = decode_json(call.body, _read_many).keys
        keys = [check_key(key, f"keys[{i}]") for i, key in enumerate(asked)]
        results: list[object] = []
        size, most = 0, FIRST_READ
        while len(results) < len(keys) and size < MOST_READ_BYTES:
            part = keys[len(results) : len(results) + most]
            answers = await self._service.read_many(part)
            for key, answer in zip(part, answers, strict=True):
                if size < MOST_READ_BYTES:
                    results.append(one_of_many(key, None, answer))
                    size += len(answer.value) if isinstance(answer, Found) else 0
            # Estimate how many more values fit from the average size so far.
            most = (MOST_READ_BYTES - size) * len(results) // max(1, size)
            most = min(max(1, most), MOST_READ_AT_ONCE)
        results += [{"key": key, "error": "Answer is full"} for key in keys[len(results) :]]
        call.respond(_encode({"results": results}))

    async def mwrite(self, call: Request) -> None:
        """Handle `POST /mwrite`."""
        if schemas.IDEMPOTENCY_KEY in call.headers:  # Ignoring it would make retries unsafe.
            field = schemas.IDEMPOTENCY_KEY
            raise ApiError(400, "Idempotency-Key is for single changes", field=field)
        decode = schemas.decode_write_many
        changes = await run_offloaded(decode, call.body) if self._offloads else decode(call.body)
        answers = await self._service.change_many(changes)
        results = [
            one_of_many(key, operation, answer)
            for (key, operation), answer in zip(changes, answers, strict=True)
        ]
        call.respond(_encode({"results": results}))

    # --- Diagnostics ---

    async def lines(self, call: Request) -> None:
        """Handle `GET /lines`."""
        # Ignore unknown parameters, for compatibility with the first release.
        query = {name: value for name, value in call.query().items() if name in ("most", "after")}
        asked = convert(query, schemas.LinesQuery)
        call.respond(await self._service.lines(asked.most, asked.after))

    async def directory(self, call: Request) -> None:
        """Handle `GET /directory`."""
        key = check_key(convert(call.query(), schemas.KeyQuery).key)
        entry = await self._service.directory(key)
        if isinstance(entry, Unavailable):
            raise unavailable(entry, key)
        call.respond(_encode(entry))

    async def copies(self, call: Request) -> None:
        """Handle `GET /copies`."""
        asked = convert(call.query(), schemas.CopiesQuery)
        call.respond(_encode(await self._service.copies(asked.search, asked.after)))

    def readyz(self, call: Request) -> None:
        """Handle `GET /readyz`."""
        reason, warnings = self._service.not_ready_reason(), self._service.warnings()
        if reason is not None:
            raise not_ready(reason)
        call.respond(_encode({"status": "ready", **({"warnings": warnings} if warnings else {})}))

    # --- Membership ---

    def members(self, call: Request) -> None:
        """Handle `GET /members`."""
        call.respond(_encode(self._service.members()))

    async def join(self, call: Request) -> None:
        """Handle `POST /admin/join`."""
        addr = decode_json(call.body, _join).addr
        await self._change_members(call, "join", addr, lost=False)

    async def leave(self, call: Request) -> None:
        """Handle `POST /admin/leave`."""
        asked = decode_json(call.body, _leave)
        await self._change_members(call, "leave", asked.addr, lost=asked.lost)

    async def _change_members(
        self, call: Request, kind: Literal["join", "leave"], addr: str, *, lost: bool
    ) -> None:
        check_secret(call, self._secret)
        urls = ",".join(
            f"{self._scheme}://{one}" if ":" in one and "://" not in one else one
            for one in (part.strip().rstrip("/") for part in addr.split(","))
        )
        status, body = await self._service.change_members(kind, urls, lost=lost)
        call.respond(_encode(body), status)

    def peer_name(self, call: Request) -> None:
        """Return this node's member name to the coordinator that is admitting it."""
        check_secret(call, self._secret)
        call.respond(_encode({"name": self._service.name}))

    async def peer_join(self, call: Request) -> None:
        """Handle the join request of a node that was started with `--join`."""
        check_secret(call, self._secret)
        addr = decode_json(call.body, _join).addr
        status, body = await self._service.change_members("join", addr, lost=False)
        call.respond(_encode(body), status)

    def peer_routes(self) -> tuple[Route, ...]:
        """Return the routes for other members, which use the cluster secret instead of a token."""
        return (
            Route("GET", PEER_NAME, self.peer_name, "", None),
            Route("POST", PEER_JOIN, self.peer_join, "", None),
        )

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for clients and operators."""
        return (
            Route(
                "GET",
                "/read",
                self.read,
                "Read a key",
                query=schemas.KeyQuery,
                responses={200: "The value", 404: "Key not found", **_FAILS},
            ),
            Route(
                "POST",
                "/write",
                _either(self.write),
                "Write a key",
                "write",
                body=schemas.Write,
                responses={200: "Written", **_NAMED, **_FAILS},
                headers=(schemas.NAME,),
            ),
            Route(
                "POST",
                "/cas",
                _either(self.cas),
                "Write if the version matches",
                "write",
                body=schemas.Cas,
                headers=(schemas.NAME,),
                responses={200: "Written", 409: "Version mismatch", **_NAMED, **_FAILS},
            ),
            Route(
                "POST",
                "/delete",
                _either(self.delete),
                "Delete a key",
                "write",
                body=schemas.Delete,
                responses={200: "The key no longer exists", **_NAMED, **_FAILS},
                headers=(schemas.NAME,),
            ),
            Route(
                "POST",
                "/incr",
                _either(self.incr),
                "Add to an integer",
                "write",
                body=schemas.Incr,
                headers=(schemas.NAME,),
                responses={200: "The new value", 409: "Not an integer", **_NAMED, **_FAILS},
            ),
            Route(
                "POST",
                "/mread",
                self.mread,
                "Read many keys",
                body=schemas.ReadMany,
                responses={200: "One result per key", **_FAILS},
            ),
            Route(
                "POST",
                "/mwrite",
                self.mwrite,
                "Write many keys",
                "write",
                body=schemas.WriteMany,
                responses={200: "One result per item", **_FAILS},
            ),
            Route(
                "GET",
                "/lines",
                self.lines,
                "List the cached lines, least recently used first",
                query=schemas.LinesQuery,
            ),
            Route(
                "GET",
                "/directory",
                self.directory,
                "Get the directory entry of a key",
                query=schemas.KeyQuery,
                responses={200: "Home, owner, sharers, version", **_FAILS},
            ),
            Route(
                "GET",
                "/copies",
                self.copies,
                "List up to 100 cached keys and their copies on all nodes",
                query=schemas.CopiesQuery,
            ),
            Route("GET", "/members", self.members, "List the members and any change in progress"),
            Route(
                "POST",
                "/admin/join",
                self.join,
                "Add a member",
                "admin",
                body=schemas.Join,
                responses=_CHANGES,
            ),
            Route(
                "POST",
                "/admin/leave",
                self.leave,
                "Remove a member",
                "admin",
                body=schemas.Leave,
                responses={404: "No such member", **_CHANGES},
            ),
        )


def check_secret(call: Request, secret: bytes | None) -> None:
    """Raise a 403 `ApiError` unless the request carries the cluster secret."""
    if secret is None:
        return
    given = call.headers.get(CLUSTER_SECRET, "")
    # For a non-ASCII secret, curl sends the raw bytes, whereas a node sends each byte as one
    # Latin-1 character.
    spellings = given.encode("utf-8", "surrogateescape"), given.encode("latin-1", "replace")
    if not any(hmac.compare_digest(each, secret) for each in spellings):
        raise ApiError(403, "Cluster secret required", header=CLUSTER_SECRET)


def _either(handler: Callable[[Request], Maybe]) -> Handler:
    """Cast a handler that is sometimes asynchronous, which `Handler` cannot express."""
    return cast("Handler", handler)


class _Waiting:
    """A `Listener` that sends the result as the HTTP response."""

    __slots__ = ("_began_ms", "_call", "_key", "_metrics", "_operation")

    def __init__(
        self, call: Request, key: str, operation: Operation | None, metrics: Metrics
    ) -> None:
        self._call = call
        self._key = key
        self._operation = operation
        self._metrics = metrics
        self._began_ms = now_ms()

    def done(self) -> bool:
        return not self._call.is_open

    def set_result(self, answer: Response, /) -> None:
        operation = self._operation
        kind = self._metrics.miss_ms if operation is None else self._metrics.write_ms
        kind.observe(now_ms() - self._began_ms)
        try:
            self._call.respond(_encode(answer_of(self._key, operation, answer)))
        except ApiError as e:
            self._call.reject(e)


_FAILS = {
    400: "Invalid request",
    503: "Unavailable. If `definite` is true, the request had no effect",
}
_CHANGES = {
    200: "No change was needed",
    202: "The change has started",
    403: "Cluster secret required",
    409: "The change is not possible now. See `error`",
    **_FAILS,
}
_NAMED = {422: "Idempotency-Key was used for another request"}
