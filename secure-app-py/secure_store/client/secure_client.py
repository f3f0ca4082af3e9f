"""The asyncio client of the secure store."""

import asyncio
import os
import ssl
import weakref
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from functools import partial
from types import TracebackType
from typing import Any, Self, get_args
from urllib.parse import quote

import msgspec

from secure_store.client._watch import Watch
from secure_store.client.access import AccessMethods
from secure_store.client.binary import decode_binary, encode_binary
from secure_store.client.concurrent_reads import read_entries, run_in_tasks
from secure_store.client.encoding import Rows, encode_fields, to_rows
from secure_store.client.errors import invalid_argument
from secure_store.client.models import Change, Entry, Written
from secure_store.client.response import NodeResponse
from secure_store.client.session import SERVICE, ClientClosedError, ReadFrom, Session
from secure_store.client.trust import ContextCache, Trust, trust_from_environment
from secure_store.vendor.nodekit.client import arguments
from secure_store.vendor.nodekit.client.arguments import Duration, Tls, Urls, merge_milliseconds
from secure_store.vendor.nodekit.client.credentials import Token
from secure_store.vendor.nodekit.client.messages import build_target
from secure_store.vendor.nodekit.client.runtime.async_only import AsyncOnly
from secure_store.vendor.nodekit.client.transport.asyncio_transport import AsyncioTransport
from secure_store.vendor.nodekit.client.transport.transport import Exchange, Transport
from secure_store.vendor.nodekit.formats.json_codec import argument_to_json, decode_exactly, to_json

DEFAULT_TIMEOUT_S = 15.0
ASK_TIMEOUT_S = 10.0
PAGE_SIZE = 500
type Versions = list[int]


class SecureClient(AccessMethods, AsyncOnly):
    """An asyncio client for a pair of secure store nodes.

    The client finds the primary and follows it after a failover. If it cannot reach the primary, it
    has the replica forward its requests. Each write carries an idempotency key, so it can be
    retried until its outcome is known and takes effect only once. An idempotency key is valid only
    with the same token, so use `expected_version` to repeat a write across logins. The nodes
    cannot recognize a retry of `put_approle`, `adopt_tokens`, `renew_self`, or a call that creates
    a token or a secret ID. Except for logins, these are not retried if their outcome is unknown.

    The token is sent only to nodes whose certificate has been verified. It never appears in logs,
    errors or `repr`.

    Close the client with `close` or `async with`. A write that is in flight when the client closes
    or the caller is canceled may still take effect, but not after this client's next successful
    write of the same key. secure-app-py/docs/python.md lists the exceptions.

    Every request may raise `Unauthenticated`, `Forbidden`, `Unavailable` or `Untrusted`.
    """

    _run_workers = staticmethod(run_in_tasks)

    def __init__(
        self,
        urls: Urls | None = None,
        token: Token | None = None,
        *,
        tls: Trust | Tls | None = None,
        timeout: Duration | None = None,
        trust: Trust | None = None,
        read_from: ReadFrom = "prefer_primary",
    ) -> None:
        """Create a client. It connects when it is first used.

        Args:
            urls: The nodes' addresses, as a list or a comma-separated string. `https://` is
                optional. The default is `SECURE_STORE_URL`, or `127.0.0.1:8000`.
            token: The bearer token, or a function that returns the current one. The default is
                `SECURE_STORE_TOKEN`.
            tls: How to verify the nodes: a `Trust`, the path of a CA file, or an `ssl.SSLContext`.
                The default is `SECURE_STORE_CERT` or `SECURE_STORE_CA`, or the system's
                authorities.
            timeout: How long to retry a request, in seconds or as a `timedelta`. The default is
                15 s. Time during which the program is stalled does not count. With 0, each node is
                tried once.
            trust: Another name of `tls`, which accepts only a `Trust`.
            read_from: Which node serves reads. With `"prefer_primary"`, the replica serves keys
                while the primary is unavailable, unless it may lack data that this client has
                already seen. Such a read can only miss other clients' writes that were acknowledged
                as `degraded`. With `"primary"`, reads fail without the primary. They are
                linearizable, unless the pair has no witness and a replaced primary has not reached
                the new one yet. With `"any"`, the replica may always serve them.

        Raises:
            InvalidArgument: An argument or an environment variable is invalid.
        """
        if read_from not in get_args(ReadFrom):
            raise invalid_argument(
                f"read_from must be one of {get_args(ReadFrom)}, got {read_from!r}"
            )
        if tls is not None and trust is not None:
            raise invalid_argument("pass either tls or trust, not both")
        if urls is None:
            urls = arguments.read_variable(SERVICE, "url") or arguments.DEFAULT_ADDRESS
        source = _resolve_tls(trust if tls is None else tls)
        self._tls = ContextCache(source) if isinstance(source, Trust) else source
        self._open_counts = Counter[asyncio.AbstractEventLoop]()  # Active `async with` blocks.
        # The watches that may lack a position. A watch that the caller has dropped needs none.
        self._new_watches: set[weakref.ref[Watch]] = set()
        self._session = Session(
            parse_node_urls(urls),
            self.context,
            self._create_transport(),
            timeout_s=arguments.to_seconds(
                DEFAULT_TIMEOUT_S if timeout is None else timeout, "timeout"
            ),
            read_from=read_from,
        )
        self._session.set_token(
            arguments.read_variable(SERVICE, "token") if token is None else token
        )

    def _create_transport(self) -> Transport:
        return _ClosingTransport(lambda: self._session.is_closed)

    def __repr__(self) -> str:
        # Leave out any credentials in the URLs.
        return f"SecureClient({[url.rpartition('@')[2] for url in self._session.urls]!r})"

    async def __aenter__(self) -> Self:
        self._open_counts[asyncio.get_running_loop()] += 1
        self._session.is_closed = False
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        loop = asyncio.get_running_loop()
        if self._open_counts[loop] > 1:
            self._open_counts[loop] -= 1
        elif self._open_counts.pop(loop, 0):
            self._session.is_closed = not self._open_counts
            await self._session.close()

    async def close(self) -> None:
        """Disconnect. Requests raise `Unavailable` until `async with` opens the client again."""
        self._session.is_closed = True
        await self._session.close()

    @property
    def primary(self) -> str:
        """The URL of the node to which the client currently sends writes."""
        return self._session.primary

    def context(self, url: str) -> ssl.SSLContext:
        """Return the TLS context for one node.

        Args:
            url: The node's URL.

        Returns:
            The context with which the client connects to that node.
        """
        return self._tls.get(url) if isinstance(self._tls, ContextCache) else self._tls

    # Keys

    async def get(self, key: str, *, version: int | None = None, exact: bool = False) -> Entry:
        """Read a value.

        Args:
            key: The key to read.
            version: The version to read. The default is the current one.
            exact: Decode fractional numbers as `Decimal` instead of `float`.

        Returns:
            The value and its version.

        Raises:
            NotFound: The key or version does not exist, is deleted or has expired.
        """
        response = await self._read_keys("/get", {"key": key, "version": version})
        value = (
            decode_exactly(bytes(response.raw_field("value"))) if exact else response.body["value"]
        )
        return Entry(value, response.version or 0, response.stale)

    async def get_json(self, key: str, *, version: int | None = None) -> Entry:
        """Read a value without decoding it.

        Args:
            key: The key to read.
            version: The version to read. The default is the current one.

        Returns:
            The version and the JSON text as a `msgspec.Raw`, which `set` also accepts.

        Raises:
            NotFound: The key or version does not exist, is deleted or has expired.
        """
        response = await self._read_keys("/get", {"key": key, "version": version})
        return Entry(response.raw_field("value"), response.version or 0, response.stale)

    async def get_prefix(
        self, prefix: str, *, exact: bool = False, raw: bool = False, missing_ok: bool = True
    ) -> dict[str, Entry]:
        """Read all keys that start with a prefix.

        The client lists the keys, and then reads up to 64 of them at a time. The blocking client
        uses threads for that, and fewer of them on a fast network. Each request has its own
        timeout, and counts toward a token's `uses`.

        The result is not a snapshot, so it may contain only part of a transaction that commits
        during the call. A `watch` that was created before the call reports that transaction.

        If several reads fail, the call raises the error of the first key in sorted order.

        Args:
            prefix: The start of the keys. `"app"` also matches `app2/password`, so end the name of
                a folder with a slash.
            exact: Decode fractional numbers as `Decimal` instead of `float`.
            raw: Return each value as JSON text, as `get_json` does. `exact` then has no effect.
            missing_ok: Leave out a key that is deleted or expires between the listing and its read.

        Returns:
            The entries by their whole keys, in sorted order. Keys that the token may not list are
            left out.

        Raises:
            Forbidden: The token may list a key, but may not read it. The message names the key.
            NotFound: A listed key no longer has a value, and `missing_ok` is false.
        """
        if not isinstance(prefix, str):  # With None, `list` would return the whole store.
            raise invalid_argument(f"prefix must be a string, got {prefix!r}")
        keys = [key async for key in self.list(prefix)]
        get = self.get_json if raw else partial(self.get, exact=exact)
        return await read_entries(get, keys, missing_ok=missing_ok, run_workers=self._run_workers)

    async def set(
        self,
        key: str,
        value: Any,
        *,
        expected_version: int | None = None,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        exact: bool = False,
        idempotency_key: str | None = None,
    ) -> Written:
        """Store a new version of a key.

        Args:
            key: The key to write.
            value: A `dict` with `str` keys, a `list`, `str`, `int`, finite `float`, `bool` or None,
                nested in any way. Other types would be read back as one of these, so they are
                rejected. That includes tuples, enums, dates and bytes.
            expected_version: Write only if this is the current version. With 0, write only if the
                key has no value.
            ttl: Lifetime of the value, in seconds or as a `timedelta`.
            ttl_ms: The same in milliseconds.
            exact: Take fractional numbers as `Decimal` instead of `float`, as `get` returns them
                with the same argument. They are stored with all their digits.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.
                See `login_jwt` for a token that the client replaces.

        Returns:
            The result, with the new version number.

        Raises:
            Conflict: `expected_version` is not the current version.
            TypeError: The value contains a type that JSON lacks, such as a tuple or a date.
            InvalidArgument: The value contains something that JSON would alter, such as infinity.
        """
        ttl_ms = merge_milliseconds("ttl", ttl, ttl_ms)
        body = encode_fields(key=key, expected_version=expected_version, ttl_ms=ttl_ms)
        body["value"] = msgspec.Raw(to_json(value, "value", exact=exact))
        return await self._write("/set", key, body, idempotency_key)

    async def get_bytes(self, key: str, *, version: int | None = None) -> Entry:
        """Read a binary value, which `set_bytes` or `secure-store set --binary` has stored.

        Args:
            key: The key to read.
            version: The version to read. The default is the current one.

        Returns:
            The value as `bytes`, and its version.

        Raises:
            NotFound: The key or version does not exist, is deleted or has expired.
            ValueError: The value is not binary.
        """
        entry = await self.get_json(key, version=version)
        data = decode_binary(entry.value)
        if data is None:
            raise ValueError(f"the value of {key!r} is not binary: read it with get()")
        return Entry(data, entry.version, entry.stale)

    async def set_bytes(
        self,
        key: str,
        data: bytes,
        *,
        expected_version: int | None = None,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Written:
        """Store bytes as a new version of a key.

        Args:
            key: The key to write.
            data: The bytes. They are stored as base64, so the limit is about 767 KiB.
            expected_version: Write only if this is the current version. With 0, write only if the
                key has no value.
            ttl: Lifetime of the value, in seconds or as a `timedelta`.
            idempotency_key: As for `set`.

        Returns:
            The result, with the new version number.

        Raises:
            Conflict: `expected_version` is not the current version.
            TypeError: `data` is not a bytes-like object.
        """
        value = encode_binary(bytes(memoryview(data)))
        return await self.set(
            key, value, expected_version=expected_version, ttl=ttl, idempotency_key=idempotency_key
        )

    async def delete(
        self, key: str, *, expected_version: int | None = None, idempotency_key: str | None = None
    ) -> Written:
        """Soft-delete the current version of a key. `undelete` restores it.

        Args:
            key: The key to delete.
            expected_version: Delete only if this is the current version.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result, with the deleted version's number.

        Raises:
            Conflict: `expected_version` is not the current version.
            NotFound: The key has no value.
        """
        body = encode_fields(key=key, expected_version=expected_version)
        return await self._write("/delete", key, body, idempotency_key)

    async def undelete(
        self, key: str, *, version: int | None = None, idempotency_key: str | None = None
    ) -> Written:
        """Restore a soft-deleted version.

        Args:
            key: The key to restore.
            version: The version to restore. The default is the newest one.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result, with the restored version's number.

        Raises:
            NotFound: The version does not exist or is not soft-deleted.
        """
        return await self._write(
            "/undelete", key, encode_fields(key=key, version=version), idempotency_key
        )

    async def destroy(
        self, key: str, *, version: int | None = None, idempotency_key: str | None = None
    ) -> Written:
        """Permanently remove one version or a whole key.

        Args:
            key: The key.
            version: The version to remove. By default, the key is removed with all its history.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result of the write.

        Raises:
            NotFound: The key or version does not exist.
        """
        return await self._write(
            "/destroy", key, encode_fields(key=key, version=version), idempotency_key
        )

    async def txn(
        self,
        ops: Iterable[Mapping[str, Any]],
        *,
        exact: bool = False,
        idempotency_key: str | None = None,
    ) -> Versions:
        """Perform several operations atomically.

        Args:
            ops: The operations, as in `POST /txn`. Each has an `op` (`set`, `delete` or `check`)
                and a `key`, and may have a `value`, an `expected_version`, and a `ttl` or `ttl_ms`.
            exact: Take fractional numbers in the values as `Decimal`, as in `set`.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The resulting version of each operation's key.

        Raises:
            Conflict: An `expected_version` did not match. Nothing was changed.
            NotFound: A key to delete has no value. Nothing was changed.
        """
        rows = to_rows(ops, "ops")
        if not rows:  # The nodes would take this for a cancellation.
            raise invalid_argument("ops must contain at least one operation")
        body = {
            "ops": [_encode_op(op, f"ops[{index}]", exact=exact) for index, op in enumerate(rows)]
        }
        await self._start_watches()
        keys = [str(op.get("key")) for op in rows if op.get("op") != "check"]
        response = await self._mutate(
            "POST", "/txn", body, keys=keys, idempotency_key=idempotency_key
        )
        versions: Versions = response.body["versions"]
        return versions

    async def list(self, prefix: str = "") -> AsyncIterator[str]:
        """Iterate over the keys that the token may list, fetching them page by page.

        Args:
            prefix: Only list keys that start with this string.

        Yields:
            The keys in sorted order.
        """
        after: str | None = ""
        while after is not None:
            query = {"prefix": prefix, "after": after, "limit": PAGE_SIZE}
            page = (await self._read_keys("/list", query)).body
            for key in page["keys"]:
                yield key
            after = page["next"]

    async def history(self, key: str) -> Rows:
        """List the retained versions of a key.

        Args:
            key: The key.

        Returns:
            One dictionary per version, oldest first, with its number, state and timestamps.

        Raises:
            NotFound: The key does not exist.
        """
        response = await self._read_keys("/history", {"key": key})
        versions: Rows = response.body["versions"]
        return versions

    def watch(
        self, prefix: str = "", *, last_id: str = "", exact: bool = False
    ) -> AsyncIterator[Change]:
        """Iterate over changes as they happen.

        The watch starts before this client's next read or write of a key, even if the iteration
        begins later. To keep a copy of some keys, call this method, read the keys, and then
        iterate. The blocking client connects in this call. Errors are raised by the iterator.

        Unless the iteration has already begun, the asyncio client obtains the starting position
        with one more request, which counts toward a token's `uses`. The call may be in a task that
        was just created, provided that the task calls `watch` before its first `await`. If the
        client cannot reach the primary within 2 s, the reads proceed, and the watch begins with a
        change of the kind `lost`.

        If the stream breaks or the primary changes, the client reconnects and resumes where it left
        off. While a node reports that there is no primary, the client waits for one.

        Args:
            prefix: Only report keys that start with this string.
            last_id: Resume after the change with this `id`.
            exact: Decode fractional numbers as `Decimal` instead of `float`.

        Returns:
            An iterator over the changes to the keys that the token may read. After a change of the
            kind `lost`, the caller must read the keys again.

        Raises:
            Unauthenticated: The token was revoked or has expired, and no new login replaced it.
            Unavailable: No node responded within the client's timeout.
        """
        watch = self._create_watch(prefix, last_id)
        self._new_watches.add(weakref.ref(watch, self._new_watches.discard))
        return watch.changes(exact=exact)

    def _create_watch(self, prefix: str, last_id: str) -> Watch:
        def build_watch_target() -> str:
            encode_fields(prefix=prefix)
            return build_target("/watch", {"prefix": prefix})

        return Watch(self._session, build_watch_target, last_id)

    async def _start_watches(self) -> None:
        """Give each new watch its position. Call this before reading or writing a key."""
        await asyncio.sleep(0)  # A task that the caller has just created may be about to watch.
        if self._new_watches:
            references = self._new_watches.copy()
            watches = filter(None, (reference() for reference in references))
            await asyncio.gather(*(watch.start() for watch in watches))
            self._new_watches.difference_update(references)

    # Nodes

    async def ask(
        self,
        url: str,
        method: str,
        path: str,
        body: Any = None,
        *,
        timeout: Duration | None = None,
    ) -> dict[str, Any]:
        """Send one request to a specific node, without retries.

        Use this for node-specific routes such as `/status`, `/admin/promote` and `/admin/rotate`.

        Args:
            url: The node's URL.
            method: The HTTP method.
            path: The request path.
            body: The request body, which is encoded as JSON.
            timeout: How long to wait, in seconds or as a `timedelta`. The default is 10 s.

        Returns:
            The decoded response body.

        Raises:
            Refused: The node responded with an error status.
        """
        if not (method.isascii() and method.isalpha() and path.startswith("/")):
            raise invalid_argument(
                f"expected a method and a path that starts with /, got {method} {path}"
            )
        response = await self._session.ask(
            parse_node_urls([url])[0],
            method.upper(),
            quote(path, safe="/?&=%:@+,;"),
            b"" if body is None else msgspec.json.encode(body),
            arguments.to_seconds(ASK_TIMEOUT_S if timeout is None else timeout, "timeout"),
        )
        return dict(response.body)

    # Sending

    async def _read_keys(self, path: str, query: Mapping[str, Any]) -> NodeResponse:
        await self._start_watches()
        return await self._read(path, query, reads_keys=True)

    async def _write(
        self, path: str, key: str, body: dict[str, Any], idempotency_key: str | None
    ) -> Written:
        await self._start_watches()
        response = await self._mutate(
            "POST", path, body, keys=(str(key),), idempotency_key=idempotency_key
        )
        return Written(response.version, response.degraded)


class _ClosingTransport(AsyncioTransport):
    """A transport that stops retrying the requests in flight once the client is closed."""

    def __init__(self, is_closed: Callable[[], bool]) -> None:
        super().__init__()
        self._is_closed = is_closed

    async def wait(self, exchanges: Sequence[Exchange], timeout_s: float) -> None:
        if self._is_closed():
            raise ClientClosedError("the client is closed")
        await super().wait(exchanges, timeout_s)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if self._is_closed():  # A request that is still in flight must not start a probe.
            coroutine.close()
        else:
            super().spawn(coroutine)


def _resolve_tls(tls: Trust | Tls | None) -> Trust | ssl.SSLContext:
    if tls is None:
        return trust_from_environment() or Trust()
    if isinstance(tls, str | os.PathLike):
        return Trust(ca=os.path.expanduser(tls))
    if not isinstance(tls, Trust | ssl.SSLContext):
        raise invalid_argument(
            f"tls must be a Trust, an ssl.SSLContext or the path of a CA file, got {tls!r}"
        )
    return tls


def parse_node_urls(urls: Urls) -> tuple[str, ...]:
    """Split URLs, and add `https://` where it is missing, or raise `InvalidArgument`."""
    parsed = arguments.parse_urls(urls, "https")
    for url in parsed:
        if not url.startswith("https://"):
            address = url.rpartition("@")[2]
            raise invalid_argument(
                f"the store accepts only TLS: use an https:// URL, not {address!r}"
            )
    return parsed


def _encode_op(fields: dict[str, Any], name: str, *, exact: bool) -> msgspec.Raw:
    if (ttl := fields.pop("ttl", None)) is not None:
        fields["ttl_ms"] = merge_milliseconds(f"{name}.ttl", ttl, fields.get("ttl_ms"))
    if "value" in fields:
        fields["value"] = msgspec.Raw(to_json(fields["value"], f"{name}.value", exact=exact))
    return msgspec.Raw(argument_to_json(fields, name))
