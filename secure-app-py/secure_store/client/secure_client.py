"""The asyncio client of the secure store."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Literal, Self
from urllib.parse import quote, urlsplit

import aiohttp
import msgspec

from secure_store.client.errors import TransportError, Unavailable, Untrusted
from secure_store.client.models import Change, Entry, NewToken, Written
from secure_store.client.primary_locator import PrimaryLocator
from secure_store.client.response import RETRYABLE_STATUSES, NodeResponse, build_error
from secure_store.client.trust import NodeContext, Trust
from secure_store.vendor.nodekit.formats.json_codec import decode_exactly, to_json

BACKOFF_RANGE_S = (0.02, 0.5)
CONNECT_TIMEOUT_S = 2.0
RESPONSE_TIMEOUT_S = 5.0
BLOCKED_LOOP_THRESHOLD_S = 0.1  # A timer that fires this late indicates a blocked event loop.
WATCH_IDLE_TIMEOUT_S = 40.0  # A watch without data or keep-alives for this long is reconnected.
PAGE_SIZE = 500
MAX_CONTEXTS = 16  # Limit on cached TLS contexts. There is one for each node URL.
Rows = list[dict[str, Any]]  # Inside SecureClient, the name `list` refers to a method.
Versions = list[int]
_SessionKey = tuple[int, asyncio.AbstractEventLoop]  # A process ID and an event loop.
_decode_raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class SecureClient:
    """An asyncio client for a pair of secure store nodes.

    The client finds the primary and follows it after a failover. Each write carries an idempotency
    key, so it can be retried until its outcome is known and takes effect only once. Retries use
    exponential backoff with jitter and honor `Retry-After`. Time during which the event loop is
    blocked does not count toward `persist_s`.

    The token is sent only to nodes that `trust` has verified. It never appears in logs, errors or
    `repr`.

    Open the client with `async with`, separately in each process and event loop. A write that is in
    flight when the client closes or the caller is canceled may still take effect.

    Every request may raise `Unauthenticated`, `Forbidden`, `Unavailable` or `Untrusted`.

    Args:
        urls: The nodes' URLs (`https://host:port`), as a sequence or a comma-separated string.
        token: The bearer token.
        trust: How to verify the nodes' certificates.
        persist_s: How long to retry a request, in seconds.
        read_from: With `"primary"`, reads go to the primary and never return older data than
            before. With `"any"`, a replica may serve them.

    Raises:
        ValueError: A URL or the token is malformed.
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        token: str,
        *,
        trust: Trust,
        persist_s: float = 15.0,
        read_from: Literal["primary", "any"] = "primary",
    ) -> None:
        self._urls = [
            _normalize_url(url) for url in (urls.split(",") if isinstance(urls, str) else urls)
        ]
        if not self._urls:
            raise ValueError("at least one URL is required")
        if not token or not token.isascii() or not token.isprintable():
            raise ValueError("the token must be a nonempty string of printable ASCII characters")
        self._authorization = f"Bearer {token}"
        self._trust = trust
        self._persist_s = persist_s
        self._read_from = read_from
        self._primary = self._urls[0]
        self._contexts: dict[str, NodeContext] = {}
        # A forked child keeps its parent's sessions, because discarding them would close the
        # parent's connections.
        self._sessions: dict[_SessionKey, aiohttp.ClientSession] = {}
        self._open_counts = Counter[_SessionKey]()  # Nested `async with` blocks share one session.
        self._was_opened = False

    def __repr__(self) -> str:
        return f"SecureClient({self._urls!r})"

    async def __aenter__(self) -> Self:
        session_key = _current_session_key()
        if session_key not in self._sessions:
            self._sessions[session_key] = aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        self._open_counts[session_key] += 1
        self._was_opened = True
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        session_key = _current_session_key()
        if self._open_counts[session_key] > 1:
            self._open_counts[session_key] -= 1
        elif self._open_counts.pop(session_key, 0):  # A forked child also exits its parent's block.
            await self._sessions.pop(session_key).close()

    @property
    def primary(self) -> str:
        """The URL of the node that the client currently considers the primary."""
        return self._primary

    def context(self, url: str) -> NodeContext:
        """Return the TLS context for the node at `url`."""
        context = self._contexts.get(url)
        if context is None:
            if len(self._contexts) >= MAX_CONTEXTS:  # Bound the cache if addresses keep changing.
                self._contexts.clear()
            context = self._contexts[url] = self._trust.context()
        return context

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
        response = await self._read("/get", {"key": key, "version": version})
        body = decode_exactly(response.raw) if exact else response.body
        return Entry(body["value"], response.version or 0)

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
        response = await self._read("/get", {"key": key, "version": version})
        return Entry(_decode_raw_fields(response.raw)["value"].copy(), response.version or 0)

    async def set(
        self,
        key: str,
        value: Any,
        *,
        expected_version: int | None = None,
        ttl_ms: int | None = None,
    ) -> Written:
        """Store a new version of a key.

        Args:
            key: The key to write.
            value: Any value that can be represented as JSON.
            expected_version: Write only if this is the current version. With 0, write only if the
                key has no value.
            ttl_ms: Lifetime of the value, in milliseconds.

        Returns:
            The result, with the new version number.

        Raises:
            Conflict: `expected_version` is not the current version.
            TypeError: The value contains a type that JSON lacks, such as bytes or a date.
            ValueError: The value contains something that JSON would alter, such as infinity.
        """
        body = _encode_fields(key=key, expected_version=expected_version, ttl_ms=ttl_ms)
        return await self._write("/set", {**body, "value": _encode_json(value, "value")})

    async def delete(self, key: str, *, expected_version: int | None = None) -> Written:
        """Soft-delete the current version of a key. `undelete` restores it.

        Args:
            key: The key to delete.
            expected_version: Delete only if this is the current version.

        Returns:
            The result, with the deleted version's number.

        Raises:
            Conflict: `expected_version` is not the current version.
            NotFound: The key has no value.
        """
        return await self._write(
            "/delete", _encode_fields(key=key, expected_version=expected_version)
        )

    async def undelete(self, key: str, *, version: int | None = None) -> Written:
        """Restore a soft-deleted version.

        Args:
            key: The key to restore.
            version: The version to restore. The default is the newest one.

        Returns:
            The result, with the restored version's number.

        Raises:
            NotFound: The version does not exist or is not soft-deleted.
        """
        return await self._write("/undelete", _encode_fields(key=key, version=version))

    async def destroy(self, key: str, *, version: int | None = None) -> Written:
        """Permanently remove one version or a whole key.

        Args:
            key: The key.
            version: The version to remove. By default, the key is removed with all its history.

        Returns:
            The result of the write.

        Raises:
            NotFound: The key or version does not exist.
        """
        return await self._write("/destroy", _encode_fields(key=key, version=version))

    async def txn(self, ops: Iterable[Mapping[str, Any]]) -> Versions:
        """Perform several operations atomically.

        Args:
            ops: The operations, as in `POST /txn`. Each has an `op` (`set`, `delete` or `check`)
                and a `key`, and may have a `value`, an `expected_version` and a `ttl_ms`.

        Returns:
            The resulting version of each operation's key.

        Raises:
            Conflict: An `expected_version` did not match. Nothing was changed.
            NotFound: A key to delete has no value. Nothing was changed.
        """
        encoded = [
            {name: _encode_json(value, f"ops[{index}].{name}") for name, value in dict(op).items()}
            for index, op in enumerate(ops)
        ]
        response = await self._mutate("POST", "/txn", {"ops": encoded})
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
            page = (await self._read("/list", query)).body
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
        versions: Rows = (await self._read("/history", {"key": key})).body["versions"]
        return versions

    async def watch(
        self, prefix: str = "", *, last_id: str = "", exact: bool = False
    ) -> AsyncIterator[Change]:
        """Iterate over changes as they happen.

        If the stream breaks, the client reconnects to either node and resumes where it left off.

        Args:
            prefix: Only report keys that start with this string.
            last_id: Resume after the change with this `id`.
            exact: Decode fractional numbers as `Decimal` instead of `float`.

        Yields:
            Each change to a key that the token may read.

        Raises:
            Unauthenticated: The token was revoked or has expired.
            Unavailable: No node responded within `persist_s`.
        """
        empty_streams = 0  # Consecutive streams that ended without an event.
        while True:
            response = await self._open_watch(prefix, last_id)
            empty_streams += 1
            try:
                async for change in _iter_changes(response, exact):
                    empty_streams, last_id = 0, change.id or last_id
                    if change.kind:
                        yield change
            except (aiohttp.ClientError, OSError, TimeoutError):
                pass  # Reconnect and resume from `last_id`.
            finally:
                response.close()
            if empty_streams:
                await asyncio.sleep(_backoff_s(empty_streams, 0.0))

    # Tokens, policies and nodes

    async def create_token(
        self,
        roles: str | Sequence[str],
        *,
        ttl_ms: int | None = None,
        uses: int | None = None,
        name: str = "",
    ) -> NewToken:
        """Create a child of the client's token.

        This request is not retried if its outcome is unknown. In that case, a token may exist whose
        secret was never delivered.

        Args:
            roles: The new token's roles. They must not grant more than the client's token has.
            ttl_ms: Lifetime in milliseconds. A token never outlives its parent.
            uses: Maximum number of requests that the token may make.
            name: A label for the token list.

        Returns:
            The new token.
        """
        role_list = [roles] if isinstance(roles, str) else list(roles)
        body = _encode_fields(roles=role_list, name=name, ttl_ms=ttl_ms, uses=uses)
        response = await self._mutate("POST", "/tokens", body, repeatable=False)
        return msgspec.convert(response.body, NewToken)

    async def tokens(self) -> Rows:
        """List all tokens.

        Returns:
            One dictionary per token, with its accessor and metadata but not its secret.
        """
        rows: Rows = (await self._read("/tokens", {})).body["tokens"]
        return rows

    async def revoke_token(self, accessor: str) -> Written:
        """Revoke a token and all of its descendants.

        Args:
            accessor: The token's accessor.

        Returns:
            The result. If it is `degraded`, the replica has not applied the revocation yet.

        Raises:
            NotFound: The token does not exist.
        """
        response = await self._mutate("DELETE", "/tokens", {"accessor": accessor})
        return Written(None, response.degraded)

    async def policies(self) -> dict[str, Rows]:
        """Read all policies.

        Returns:
            The rules of each role.
        """
        roles: dict[str, Rows] = (await self._read("/policies", {})).body["roles"]
        return roles

    async def policy(self, role: str) -> Rows:
        """Read the policy of one role.

        Args:
            role: The name of the role.

        Returns:
            The role's rules.

        Raises:
            NotFound: The role does not exist.
        """
        path = f"/policies/{quote(role, safe='')}"
        rules: Rows = (await self._read(path, {})).body["rules"]
        return rules

    async def put_policy(self, role: str, rules: Sequence[Mapping[str, Any]]) -> Written:
        """Replace the rules of a role, creating the role if necessary.

        Args:
            role: The name of the role.
            rules: The rules. Each has a `pattern`, `verbs` and an optional `effect`.

        Returns:
            The result of the write.

        Raises:
            Conflict: The change would remove the client's own access to policies.
        """
        body = {"rules": [dict(rule) for rule in rules]}
        response = await self._mutate("PUT", f"/policies/{quote(role, safe='')}", body)
        return Written(None, response.degraded)

    async def check_policy(self, role: str, verb: str, key: str) -> dict[str, Any]:
        """Test whether a role allows an operation, without performing it.

        Args:
            role: The name of the role.
            verb: The operation, such as `read` or `write`.
            key: The key.

        Returns:
            A dictionary with `allowed` and the deciding `rule`, which is None if no rule matches.

        Raises:
            NotFound: The role does not exist.
        """
        path = f"/policies/{quote(role, safe='')}/check"
        result: dict[str, Any] = (await self._read(path, {"verb": verb, "key": key})).body
        return result

    async def ask(
        self, url: str, method: str, path: str, body: Any = None, *, timeout_s: float = 10.0
    ) -> dict[str, Any]:
        """Send one request to a specific node, without retries.

        Use this for node-specific routes such as `/status`, `/admin/promote` and `/admin/rotate`.

        Args:
            url: The node's URL.
            method: The HTTP method.
            path: The request path.
            body: The request body, which is encoded as JSON.
            timeout_s: How long to wait for the response, in seconds.

        Returns:
            The decoded response body.

        Raises:
            Refused: The node responded with an error status.
        """
        if self._is_closed:
            raise Unavailable("the client is closed", definite=True)
        try:
            response = await self._send(_normalize_url(url), method, path, {}, body, "", timeout_s)
        except TransportError as e:
            raise Unavailable(f"{url}: {e}", definite=e.definite) from None
        if response.status >= 400:
            raise build_error(response, definite=response.definite)
        return response.body

    # Sending and retrying

    async def _write(self, path: str, body: dict[str, Any]) -> Written:
        response = await self._mutate("POST", path, body)
        return Written(response.version, response.degraded)

    async def _read(self, path: str, query: Mapping[str, Any]) -> NodeResponse:
        return await self._request_with_retries("GET", path, query, None, "", repeatable=True)

    async def _mutate(
        self, method: str, path: str, body: Any, *, repeatable: bool = True
    ) -> NodeResponse:
        return await self._request_with_retries(
            method, path, {}, body, secrets.token_hex(16), repeatable=repeatable
        )

    async def _request_with_retries(
        self,
        method: str,
        path: str,
        query: Mapping[str, Any],
        body: Any,
        idempotency_key: str,
        *,
        repeatable: bool,
    ) -> NodeResponse:
        """Retry a request until its outcome is known, for at most `persist_s`.

        An empty `idempotency_key` sends no such header. If `repeatable` is false, the request is
        not retried after an attempt that may have taken effect.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._persist_s
        is_read = method == "GET"
        locator = PrimaryLocator(self._urls, self._primary)
        definite = True  # No attempt so far can have taken effect.
        for attempt in range(1, 1_000_000):
            if self._is_closed:
                raise Unavailable("the client is closed", definite=definite)
            url, started_at = locator.url, loop.time()
            retry_after_s, timeout_s = 0.0, max(0.1, min(RESPONSE_TIMEOUT_S, deadline - started_at))
            try:
                response = await self._send(
                    url, method, path, query, body, idempotency_key, timeout_s
                )
                reason, retry_after_s = response.error, response.retry_after_s
                if response.status == 421:
                    locator.follow(_redirect_target(response))
                elif response.status in RETRYABLE_STATUSES:
                    definite = definite and (is_read or response.definite)
                elif response.status < 400:
                    if not is_read or self._read_from == "primary":
                        self._primary = url
                    return response
                else:
                    raise build_error(
                        response, definite=definite and (is_read or response.definite)
                    )
            except TransportError as e:
                reason = f"{url}: {e}"
                definite = definite and (is_read or e.definite)
                locator.advance()
            if not (definite or repeatable):
                raise Unavailable(f"{reason}; the outcome is unknown", definite=False)
            if self._primary == url:
                self._primary = locator.url  # Let concurrent requests skip the failed node.
            deadline += _blocked_time_s(loop.time() - started_at, timeout_s)
            pause_s, started_at = _backoff_s(attempt, retry_after_s), loop.time()
            if started_at + pause_s >= deadline:
                break
            await asyncio.sleep(pause_s)
            deadline += _blocked_time_s(loop.time() - started_at, pause_s)
        raise Unavailable(f"gave up after {self._persist_s:g} s: {reason}", definite=definite)

    async def _send(
        self,
        url: str,
        method: str,
        path: str,
        query: Mapping[str, Any],
        body: Any,
        idempotency_key: str,
        timeout_s: float,
    ) -> NodeResponse:
        """Make one attempt. Raise `TransportError` if no node responds, or `Untrusted`."""
        headers = {"Authorization": self._authorization}
        if method == "GET" and self._read_from == "primary":
            headers["X-Read-From"] = "primary"  # A replica then responds with a 421 redirect.
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        data = msgspec.json.encode(body) if body is not None else None
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._session.request(
                    method,
                    url + path,
                    params=_query_params(query),
                    data=data,
                    headers=headers,
                    allow_redirects=False,
                    ssl=self.context(url),
                ) as response,
            ):
                parsed = NodeResponse(response, await response.read())
        except aiohttp.ClientConnectorCertificateError as e:
            raise Untrusted(f"{url}: {e.certificate_error}") from None
        except aiohttp.ClientConnectorError as e:
            raise TransportError(str(e.os_error), definite=True) from None
        except aiohttp.ConnectionTimeoutError:
            raise TransportError("timed out while connecting", definite=True) from None
        except TimeoutError:
            raise TransportError(
                "timed out while waiting for the response", definite=False
            ) from None
        except (aiohttp.ClientError, OSError) as e:
            raise TransportError(str(e) or type(e).__name__, definite=False) from None
        if not parsed.is_from_node:
            raise TransportError(
                f"received HTTP {parsed.status} from a server that is not a store node",
                definite=False,
            )
        return parsed

    @property
    def _session(self) -> aiohttp.ClientSession:
        if (session := self._sessions.get(_current_session_key())) is not None:
            return session
        if self._sessions:
            raise RuntimeError(
                "this client was opened in another process or event loop: use `async with` here too"
            )
        raise RuntimeError("the client is not open: use `async with`")

    @property
    def _is_closed(self) -> bool:
        return self._was_opened and not self._sessions

    async def _open_watch(self, prefix: str, last_id: str) -> aiohttp.ClientResponse:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._persist_s
        headers = {"Authorization": self._authorization}
        if last_id:
            headers["Last-Event-ID"] = last_id
        locator = PrimaryLocator(self._urls, self._primary)
        for attempt in range(1, 1_000_000):
            if self._is_closed:
                raise Unavailable("the client is closed", definite=True)
            url, retry_after_s = locator.url, 0.0
            try:
                response = await self._session.get(
                    url + "/watch",
                    params=_query_params({"prefix": prefix}),
                    headers=headers,
                    allow_redirects=False,
                    ssl=self.context(url),
                    timeout=aiohttp.ClientTimeout(
                        total=None, connect=CONNECT_TIMEOUT_S, sock_read=WATCH_IDLE_TIMEOUT_S
                    ),
                )
                if response.status == 200 and response.content_type == "text/event-stream":
                    return response
                async with response:
                    parsed = NodeResponse(response, await response.read())
                if parsed.is_from_node and parsed.status not in (421, *RETRYABLE_STATUSES):
                    raise build_error(parsed, definite=True)
                retry_after_s = parsed.retry_after_s
                reason = parsed.error
            except aiohttp.ClientConnectorCertificateError as e:
                raise Untrusted(f"{url}: {e.certificate_error}") from None
            except (aiohttp.ClientError, OSError, TimeoutError) as e:
                reason = str(e) or type(e).__name__
            locator.advance()
            pause_s = _backoff_s(attempt, retry_after_s)
            if loop.time() + pause_s >= deadline:
                break
            await asyncio.sleep(pause_s)
        raise Unavailable(f"gave up after {self._persist_s:g} s: {reason}", definite=True)


def _current_session_key() -> _SessionKey:
    return os.getpid(), asyncio.get_running_loop()


def _backoff_s(attempt: int, min_s: float) -> float:
    """Return the delay after a failed attempt: exponential backoff with full jitter."""
    max_s = min(BACKOFF_RANGE_S[1], BACKOFF_RANGE_S[0] * 2 ** min(attempt, 10))
    return max(min_s, random.uniform(0, max_s))  # noqa: S311 - jitter


def _blocked_time_s(elapsed_s: float, max_s: float) -> float:
    """Return the time to exclude from the deadline because the event loop was blocked.

    If an operation took longer than `max_s`, the loop was blocked for an unknown part of that time.
    The operation's whole duration is then excluded.
    """
    return elapsed_s if elapsed_s > max_s + BLOCKED_LOOP_THRESHOLD_S else 0.0


def _redirect_target(response: NodeResponse) -> str | None:
    """Return the primary's URL from a 421 response, if it is well formed."""
    url = response.body.get("primary")
    try:
        return _normalize_url(url) if isinstance(url, str) else None
    except ValueError:
        return None


async def _iter_changes(response: aiohttp.ClientResponse, exact: bool) -> AsyncIterator[Change]:
    """Parse the events of a watch stream. An event without a kind only carries a position."""
    decode = decode_exactly if exact else msgspec.json.decode
    fields: dict[str, str] = {}
    buffer = b""
    async for chunk in response.content.iter_any():
        *lines, buffer = (buffer + chunk).split(b"\n")
        for line in lines:
            name, _, text = line.decode().partition(":")
            if name:
                fields[name] = text.removeprefix(" ")
            elif line == b"" and fields:
                kind, data = fields.get("event", ""), fields.get("data", "{}")
                if kind != "end":
                    yield msgspec.convert(
                        {**decode(data), "kind": kind, "id": fields.get("id", "")}, Change
                    )
                fields = {}


def _encode_json(value: Any, name: str) -> msgspec.Raw:
    """Encode a value once, so that every retry sends the same bytes."""
    return msgspec.Raw(to_json(value, name))


def _encode_fields(**fields: Any) -> dict[str, Any]:
    return {name: _encode_json(value, name) for name, value in fields.items() if value is not None}


def _query_params(query: Mapping[str, Any]) -> dict[str, str]:
    """Convert a query to strings, after validating it like a JSON body.

    URL encoding would silently drop a lone surrogate, and so address a different key.
    """
    return {name: str(query[name]) for name in _encode_fields(**query)}


def _normalize_url(url: str) -> str:
    """Return a URL as `https://host:port`, or raise `ValueError`."""
    parts = urlsplit(url.strip())
    # Reading `port` raises ValueError if it is malformed.
    has_host = parts.hostname and parts.port != 0
    if parts.scheme != "https" or not has_host or parts.path not in ("", "/") or parts.query:
        raise ValueError(f"expected https://host:port, got {url!r}")
    return f"https://{parts.netloc}"
