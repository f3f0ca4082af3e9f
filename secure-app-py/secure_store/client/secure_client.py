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

from secure_store.client.errors import Broken, Unavailable, Untrusted
from secure_store.client.models import Change, Entry, NewToken, Written
from secure_store.client.primary_locator import Search
from secure_store.client.response import NOT_NOW, Answer, refusal
from secure_store.client.trust import NodeContext, Trust
from secure_store.vendor.nodekit.formats.json_codec import decode_exactly, to_json

BACKOFF_S = (0.02, 0.5)
CONNECT_TIMEOUT_S = 2.0
ANSWER_TIMEOUT_S = 5.0
BLOCKED_S = 0.1  # a timer that is so late tells of a blocked loop
SILENCE_S = 40.0  # a watch that says nothing for so long, not even a keep-alive, is dead
PAGE = 500
MAX_CONTEXTS = 16
Rows = list[dict[str, Any]]  # (SecureClient has a method of the name `list`)
Versions = list[int]
_Place = tuple[int, asyncio.AbstractEventLoop]  # a process, and one of its event loops
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class SecureClient:
    """One client of the pair at `urls`. `persist_s`: how long a request is tried while no node can
    answer it. Use it by `async with`."""

    def __init__(
        self,
        urls: str | Sequence[str],
        token: str,
        *,
        trust: Trust,
        persist_s: float = 15.0,
        read_from: Literal["primary", "any"] = "primary",
    ) -> None:
        self._urls = [_checked(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self._urls:
            raise ValueError("at least one URL is needed")
        if not token or not token.isascii() or not token.isprintable():
            raise ValueError("the token is empty, or holds characters that no token has")
        self._authorization = f"Bearer {token}"
        self._trust = trust
        self._persist_s = persist_s
        self._read_from = read_from
        self._primary = self._urls[0]
        self._contexts: dict[str, NodeContext] = {}
        # A forked process keeps its parent's: to drop them would close the parent's connections.
        self._sessions: dict[_Place, aiohttp.ClientSession] = {}
        self._blocks = Counter[_Place]()  # of `async with`: the last one that ends closes
        self._was_opened = False

    def __repr__(self) -> str:
        return f"SecureClient({self._urls!r})"

    async def __aenter__(self) -> Self:
        here = _here()
        if here not in self._sessions:
            self._sessions[here] = aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_TIMEOUT_S),
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        self._blocks[here] += 1
        self._was_opened = True
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        here = _here()
        if self._blocks[here] > 1:
            self._blocks[here] -= 1
        elif self._blocks.pop(here, 0):  # (a forked process leaves its parent's block, too)
            await self._sessions.pop(here).close()

    @property
    def primary(self) -> str:
        """Where writes went last."""
        return self._primary

    def context(self, url: str) -> NodeContext:
        """The TLS context of one node."""
        found = self._contexts.get(url)
        if found is None:
            if len(self._contexts) >= MAX_CONTEXTS:  # nodes have moved a lot
                self._contexts.clear()
            found = self._contexts[url] = self._trust.context()
        return found

    # --- keys ---------------------------------------------------------------------------------

    async def get(self, key: str, *, version: int | None = None, exact: bool = False) -> Entry:
        """`exact`: Decimals with all their digits instead of floats. Raises NotFound, Forbidden,
        Unavailable …"""
        answer = await self._read("/get", {"key": key, "version": version})
        body = decode_exactly(answer.raw) if exact else answer.body
        return Entry(body["value"], answer.version or 0)

    async def get_json(self, key: str, *, version: int | None = None) -> Entry:
        """As `get`, but the value is its JSON text, a `msgspec.Raw`, which `set` takes too."""
        answer = await self._read("/get", {"key": key, "version": version})
        return Entry(_fields(answer.raw)["value"].copy(), answer.version or 0)

    async def set(
        self,
        key: str,
        value: Any,
        *,
        expected_version: int | None = None,
        ttl_ms: int | None = None,
    ) -> Written:
        """`expected_version`: what a read gives now, 0 for nothing; raises Conflict if not so.
        Raises TypeError or ValueError for what JSON would change: infinity, bytes, a date."""
        body = _given(key=key, expected_version=expected_version, ttl_ms=ttl_ms)
        return await self._write("/set", {**body, "value": _json(value, "value")})

    async def delete(self, key: str, *, expected_version: int | None = None) -> Written:
        """Soft: `undelete` brings it back."""
        return await self._write("/delete", _given(key=key, expected_version=expected_version))

    async def undelete(self, key: str, *, version: int | None = None) -> Written:
        return await self._write("/undelete", _given(key=key, version=version))

    async def destroy(self, key: str, *, version: int | None = None) -> Written:
        """For good: one version's value, or the key with all it was."""
        return await self._write("/destroy", _given(key=key, version=version))

    async def txn(self, ops: Iterable[Mapping[str, Any]]) -> Versions:
        """All or nothing; `ops` as in POST /txn. Gives the version of each operation's key."""
        encoded = [
            {name: _json(value, f"ops[{at}].{name}") for name, value in dict(op).items()}
            for at, op in enumerate(ops)
        ]
        answer = await self._change("POST", "/txn", {"ops": encoded})
        versions: Versions = answer.body["versions"]
        return versions

    async def list(self, prefix: str = "") -> AsyncIterator[str]:
        """The keys under `prefix` that the token may list, page by page."""
        after: str | None = ""
        while after is not None:
            query = {"prefix": prefix, "after": after, "limit": PAGE}
            page = (await self._read("/list", query)).body
            for key in page["keys"]:
                yield key
            after = page["next"]

    async def history(self, key: str) -> Rows:
        """Every kept version with its times."""
        versions: Rows = (await self._read("/history", {"key": key})).body["versions"]
        return versions

    async def watch(
        self, prefix: str = "", *, last_id: str = "", exact: bool = False
    ) -> AsyncIterator[Change]:
        """Changes as they are decided, for as long as the caller listens. A broken stream is taken
        up where it broke, at whichever node answers (`last_id`: where an earlier one ended).
        `exact`: as in `get`.

        Raises Unauthenticated when the token is revoked, Unavailable when no node answers."""
        silent = 0  # streams in a row that ended without a word
        while True:
            response = await self._open_watch(prefix, last_id)
            silent += 1
            try:
                async for change in _changes(response, exact):
                    silent, last_id = 0, change.id or last_id
                    if change.kind:
                        yield change
            except (aiohttp.ClientError, OSError, TimeoutError):
                pass  # it broke: the next one goes on from `last_id`
            finally:
                response.close()
            if silent:
                await asyncio.sleep(_pause_s(silent, 0.0))

    # --- tokens, policies, nodes --------------------------------------------------------------

    async def create_token(
        self,
        roles: str | Sequence[str],
        *,
        ttl_ms: int | None = None,
        uses: int | None = None,
        name: str = "",
    ) -> NewToken:
        """Not repeated if its outcome is unknown (a token that nobody has seen may exist then)."""
        named = [roles] if isinstance(roles, str) else list(roles)
        body = _given(roles=named, name=name, ttl_ms=ttl_ms, uses=uses)
        answer = await self._change("POST", "/tokens", body, repeatable=False)
        return msgspec.convert(answer.body, NewToken)

    async def tokens(self) -> Rows:
        rows: Rows = (await self._read("/tokens", {})).body["tokens"]
        return rows

    async def revoke_token(self, accessor: str) -> Written:
        """It and what was made with it. `degraded`: the replica does not know yet."""
        answer = await self._change("DELETE", "/tokens", {"accessor": accessor})
        return Written(None, answer.degraded)

    async def policies(self) -> dict[str, Rows]:
        """Every role's rules."""
        roles: dict[str, Rows] = (await self._read("/policies", {})).body["roles"]
        return roles

    async def policy(self, role: str) -> Rows:
        path = f"/policies/{quote(role, safe='')}"
        rules: Rows = (await self._read(path, {})).body["rules"]
        return rules

    async def put_policy(self, role: str, rules: Sequence[Mapping[str, Any]]) -> Written:
        body = {"rules": [dict(rule) for rule in rules]}
        answer = await self._change("PUT", f"/policies/{quote(role, safe='')}", body)
        return Written(None, answer.degraded)

    async def check_policy(self, role: str, verb: str, key: str) -> dict[str, Any]:
        """Whether `role` may do `verb` on `key`, and the rule that decides."""
        path = f"/policies/{quote(role, safe='')}/check"
        found: dict[str, Any] = (await self._read(path, {"verb": verb, "key": key})).body
        return found

    async def ask(
        self, url: str, method: str, path: str, body: Any = None, *, timeout_s: float = 10.0
    ) -> dict[str, Any]:
        """One request to one node, tried once: `/status`, `/admin/promote`, `/admin/rotate` …"""
        if self._is_closed:
            raise Unavailable("the client is closed", definite=True)
        try:
            answer = await self._send(_checked(url), method, path, {}, body, "", timeout_s)
        except Broken as e:
            raise Unavailable(f"{url}: {e}", definite=e.definite) from None
        if answer.status >= 400:
            raise refusal(answer, definite=answer.definite)
        return answer.body

    # --- asking until somebody answers --------------------------------------------------------

    async def _write(self, path: str, body: dict[str, Any]) -> Written:
        answer = await self._change("POST", path, body)
        return Written(answer.version, answer.degraded)

    async def _read(self, path: str, query: Mapping[str, Any]) -> Answer:
        return await self._persist("GET", path, query, None, "", repeatable=True)

    async def _change(
        self, method: str, path: str, body: Any, *, repeatable: bool = True
    ) -> Answer:
        return await self._persist(
            method, path, {}, body, secrets.token_hex(16), repeatable=repeatable
        )

    async def _persist(
        self,
        method: str,
        path: str,
        query: Mapping[str, Any],
        body: Any,
        idempotency_key: str,
        *,
        repeatable: bool,
    ) -> Answer:
        """Send until the outcome is known, for `persist_s` at most."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._persist_s
        is_read = method == "GET"
        search = Search(self._urls, self._primary)
        definite = True  # nothing that was sent can have happened
        for tries in range(1, 1_000_000):
            if self._is_closed:
                raise Unavailable("the client is closed", definite=definite)
            url, began = search.url, loop.time()
            wait_s, limit_s = 0.0, max(0.1, min(ANSWER_TIMEOUT_S, deadline - began))
            try:
                answer = await self._send(url, method, path, query, body, idempotency_key, limit_s)
                why, wait_s = answer.error, answer.retry_after_s
                if answer.status == 421:
                    search.follow(_told(answer))
                elif answer.status in NOT_NOW:
                    definite = definite and (is_read or answer.definite)
                elif answer.status < 400:
                    if not is_read or self._read_from == "primary":
                        self._primary = url
                    return answer
                else:
                    raise refusal(answer, definite=definite and (is_read or answer.definite))
            except Broken as e:
                why = f"{url}: {e}"
                definite = definite and (is_read or e.definite)
                search.go_on()
            if not (definite or repeatable):
                raise Unavailable(f"{why}; the outcome is unknown", definite=False)
            if self._primary == url:
                self._primary = search.url  # other requests need not find that out, too
            deadline += _blocked_s(loop.time() - began, limit_s)
            pause_s, began = _pause_s(tries, wait_s), loop.time()
            if began + pause_s >= deadline:
                break
            await asyncio.sleep(pause_s)
            deadline += _blocked_s(loop.time() - began, pause_s)
        raise Unavailable(f"gave up after {self._persist_s:g} s: {why}", definite=definite)

    async def _send(
        self,
        url: str,
        method: str,
        path: str,
        query: Mapping[str, Any],
        body: Any,
        idempotency_key: str,
        timeout_s: float,
    ) -> Answer:
        """One try at one node; raises Broken (no answer), Untrusted."""
        headers = {"Authorization": self._authorization}
        if method == "GET" and self._read_from == "primary":
            headers["X-Read-From"] = "primary"  # a replica answers 421, and says where it is
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        data = msgspec.json.encode(body) if body is not None else None
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._opened.request(
                    method,
                    url + path,
                    params=_texts(query),
                    data=data,
                    headers=headers,
                    allow_redirects=False,
                    ssl=self.context(url),
                ) as response,
            ):
                answer = Answer(response, await response.read())
        except aiohttp.ClientConnectorCertificateError as e:
            raise Untrusted(f"{url}: {e.certificate_error}") from None
        except aiohttp.ClientConnectorError as e:
            raise Broken(str(e.os_error), definite=True) from None
        except aiohttp.ConnectionTimeoutError:
            raise Broken("no connection in time", definite=True) from None
        except TimeoutError:
            raise Broken("no answer in time", definite=False) from None
        except (aiohttp.ClientError, OSError) as e:
            raise Broken(str(e) or type(e).__name__, definite=False) from None
        if not answer.is_a_nodes:
            raise Broken(f"no node answers there, but HTTP {answer.status}", definite=False)
        return answer

    @property
    def _opened(self) -> aiohttp.ClientSession:
        if (session := self._sessions.get(_here())) is not None:
            return session
        if self._sessions:
            raise RuntimeError(
                "this client was opened in another process or event loop: use `async with` here too"
            )
        raise RuntimeError("use it by `async with`")

    @property
    def _is_closed(self) -> bool:
        return self._was_opened and not self._sessions

    async def _open_watch(self, prefix: str, last_id: str) -> aiohttp.ClientResponse:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._persist_s
        headers = {"Authorization": self._authorization}
        if last_id:
            headers["Last-Event-ID"] = last_id
        search = Search(self._urls, self._primary)
        for tries in range(1, 1_000_000):
            if self._is_closed:
                raise Unavailable("the client is closed", definite=True)
            url, wait_s = search.url, 0.0
            try:
                response = await self._opened.get(
                    url + "/watch",
                    params=_texts({"prefix": prefix}),
                    headers=headers,
                    allow_redirects=False,
                    ssl=self.context(url),
                    timeout=aiohttp.ClientTimeout(
                        total=None, connect=CONNECT_TIMEOUT_S, sock_read=SILENCE_S
                    ),
                )
                if response.status == 200 and response.content_type == "text/event-stream":
                    return response
                async with response:
                    answer = Answer(response, await response.read())
                if answer.is_a_nodes and answer.status not in (421, *NOT_NOW):
                    raise refusal(answer, definite=True)
                wait_s = answer.retry_after_s
                why = answer.error
            except aiohttp.ClientConnectorCertificateError as e:
                raise Untrusted(f"{url}: {e.certificate_error}") from None
            except (aiohttp.ClientError, OSError, TimeoutError) as e:
                why = str(e) or type(e).__name__
            search.go_on()
            pause_s = _pause_s(tries, wait_s)
            if loop.time() + pause_s >= deadline:
                break
            await asyncio.sleep(pause_s)
        raise Unavailable(f"gave up after {self._persist_s:g} s: {why}", definite=True)


def _here() -> _Place:
    return os.getpid(), asyncio.get_running_loop()


def _pause_s(tries: int, at_least_s: float) -> float:
    """How long to wait after so many tries."""
    most_s = min(BACKOFF_S[1], BACKOFF_S[0] * 2 ** min(tries, 10))
    return max(at_least_s, random.uniform(0, most_s))  # noqa: S311 - jitter


def _blocked_s(took_s: float, most_s: float) -> float:
    """How much does not count of what should have taken `most_s` at most: if it took longer, the
    event loop was blocked, and nobody knows what came when."""
    return took_s if took_s > most_s + BLOCKED_S else 0.0


def _told(answer: Answer) -> str | None:
    """Where a node that is not the primary says that it is (to be verified like any other)."""
    told = answer.body.get("primary")
    try:
        return _checked(told) if isinstance(told, str) else None
    except ValueError:
        return None


async def _changes(response: aiohttp.ClientResponse, exact: bool) -> AsyncIterator[Change]:
    """The events of a stream, until it ends. One without a kind only says where it is."""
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


def _json(value: Any, name: str) -> msgspec.Raw:
    """Encoded once, so that each try sends the same. Raises TypeError, ValueError."""
    return msgspec.Raw(to_json(value, name))


def _given(**fields: Any) -> dict[str, Any]:
    return {name: _json(value, name) for name, value in fields.items() if value is not None}


def _texts(query: Mapping[str, Any]) -> dict[str, str]:
    """Raises as `_json` does: a URL would drop half a surrogate pair, and so name another key."""
    return {name: str(query[name]) for name in _given(**query)}


def _checked(url: str) -> str:
    """`https://host:port`; raises ValueError."""
    parts = urlsplit(url.strip())
    is_host = parts.hostname and parts.port != 0  # (`port` raises ValueError if it is no number)
    if parts.scheme != "https" or not is_host or parts.path not in ("", "/") or parts.query:
        raise ValueError(f"expected https://host:port, got {url!r}")
    return f"https://{parts.netloc}"
