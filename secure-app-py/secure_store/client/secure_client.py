"""The asyncio client of the secure store."""

import asyncio
import os
import ssl
import weakref
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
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
from secure_store.client.binary import decode_binary, encode_binary
from secure_store.client.concurrent_reads import read_entries, run_in_tasks
from secure_store.client.credentials import CredentialMethods, to_new_token
from secure_store.client.errors import invalid_argument
from secure_store.client.models import Adopted, Change, Entry, NewToken, Written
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
type Rows = list[dict[str, Any]]  # Inside SecureClient, the name `list` refers to a method.
type Versions = list[int]


class SecureClient(CredentialMethods, AsyncOnly):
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
        response = await self._read("/get", {"key": key, "version": version}, reads_keys=True)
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
        response = await self._read("/get", {"key": key, "version": version}, reads_keys=True)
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
        body = _encode_fields(key=key, expected_version=expected_version, ttl_ms=ttl_ms)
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
        body = _encode_fields(key=key, expected_version=expected_version)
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
            "/undelete", key, _encode_fields(key=key, version=version), idempotency_key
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
            "/destroy", key, _encode_fields(key=key, version=version), idempotency_key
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
        rows = _to_rows(ops, "ops")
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
            page = (await self._read("/list", query, reads_keys=True)).body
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
        response = await self._read("/history", {"key": key}, reads_keys=True)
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
            _encode_fields(prefix=prefix)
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

    # Tokens, policies and nodes

    async def create_token(
        self,
        roles: str | Sequence[str],
        *,
        ttl: Duration | None = None,
        ttl_ms: int | None = None,
        uses: int | None = None,
        name: str = "",
        renewable: bool = False,
        max_ttl: Duration | None = None,
    ) -> NewToken:
        """Create a child of the client's token.

        This request is not retried if its outcome is unknown. In that case, a token may exist whose
        secret was never delivered.

        Args:
            roles: The new token's roles. They must not grant more than the client's token has.
            ttl: Lifetime in seconds or as a `timedelta`. A token never outlives its parent.
            ttl_ms: The same in milliseconds.
            uses: Maximum number of requests that the token may make.
            name: A label for the token list and the audit log.
            renewable: Whether the token may extend its lifetime with `renew_self`.
            max_ttl: The longest total lifetime, including renewals. The default is no limit.

        Returns:
            The new token.
        """
        ttl_ms = merge_milliseconds("ttl", ttl, ttl_ms)
        role_list = [roles] if isinstance(roles, str) else list(roles)
        body = _encode_fields(
            roles=role_list,
            name=name,
            ttl_ms=ttl_ms,
            uses=uses,
            renewable=renewable or None,
            max_ttl_ms=merge_milliseconds("max_ttl", max_ttl, None),
        )
        response = await self._mutate("POST", "/tokens", body, repeatable=False)
        return to_new_token(response)

    async def tokens(self) -> Rows:
        """List all tokens.

        Returns:
            One dictionary per token, with its accessor and metadata but not its secret.
        """
        rows: Rows = (await self._read("/tokens", {})).body["tokens"]
        return rows

    async def revoke_token(self, accessor: str, *, idempotency_key: str | None = None) -> Written:
        """Revoke a token and all of its descendants.

        Args:
            accessor: The token's accessor.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result. If it is `degraded`, the replica has not applied the revocation yet.

        Raises:
            NotFound: The token does not exist.
        """
        body = _encode_fields(accessor=accessor)
        response = await self._mutate("DELETE", "/tokens", body, idempotency_key=idempotency_key)
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

    async def adopt_tokens(self, accessor: str) -> Adopted:
        """Adopt the tokens, AppRoles, secret IDs, JWT roles and mounts of another static token.

        They then no longer depend on that token, so it can be retired. The client's own token must
        be a static token that is allowed to create all of them. The request is not retried if its
        outcome is unknown. If the call fails, some entries may remain, so repeat it.

        Args:
            accessor: The name of the other static token, such as `file:ops`.

        Returns:
            How many tokens and AppRoles were adopted.

        Raises:
            Forbidden: The client's token is not static, or lacks a permission.
            Conflict: The other token has no roles, or is not in the tokens file.
        """
        body = _encode_fields(accessor=accessor)
        tokens = approles = jwt_entries = 0
        limits: set[str] = set()
        while True:
            response = await self._mutate("POST", "/tokens/adopt", body, repeatable=False)
            tokens += response.body["tokens"]
            approles += response.body["approles"]
            jwt_entries += response.body.get("jwt_entries", 0)
            limits.update(response.body["limited_by"])
            if not response.body["more"]:
                return Adopted(
                    tokens, approles, response.degraded, tuple(sorted(limits)), jwt_entries
                )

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

    async def put_policy(
        self, role: str, rules: Sequence[Mapping[str, Any]], *, idempotency_key: str | None = None
    ) -> Written:
        """Replace the rules of a role, creating the role if necessary.

        Args:
            role: The name of the role.
            rules: The rules. Each has a `pattern`, `verbs` and an optional `effect`.
            idempotency_key: Lets a later call repeat this write without applying it twice. It is
                valid for 24 hours, with the same token. By default, each call generates its own.

        Returns:
            The result of the write. Its `warnings` report rules without effect and access that
            grows.

        Raises:
            Conflict: The change would remove the client's own access to policies.
        """
        body = {"rules": _to_rows(rules, "rules")}
        path = f"/policies/{quote(role, safe='')}"
        response = await self._mutate(
            "PUT", path, body, keys=(path,), idempotency_key=idempotency_key
        )
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

    async def delete_policy(self, role: str, *, idempotency_key: str | None = None) -> Written:
        """Delete the policy that `put_policy` has stored.

        The role then has its rules from the policies file or its built-in rules. If it has neither,
        it no longer exists, so it neither grants nor denies anything.

        Args:
            role: The name of the role.
            idempotency_key: As for `put_policy`.

        Returns:
            The result of the write. Its `warnings` report access that grows.

        Raises:
            NotFound: The role has no stored policy.
            Conflict: The deletion would remove the client's own access to policies.
        """
        path = f"/policies/{quote(role, safe='')}"
        response = await self._mutate(
            "DELETE", path, {}, keys=(path,), idempotency_key=idempotency_key
        )
        return Written(None, response.degraded, tuple(response.body.get("warnings", ())))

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
        return dict((await self._read(path, {"verb": verb, "key": key})).body)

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

    async def _write(
        self, path: str, key: str, body: dict[str, Any], idempotency_key: str | None
    ) -> Written:
        await self._start_watches()
        response = await self._mutate(
            "POST", path, body, keys=(str(key),), idempotency_key=idempotency_key
        )
        return Written(response.version, response.degraded)

    async def _read(
        self, path: str, query: Mapping[str, Any], *, reads_keys: bool = False
    ) -> NodeResponse:
        # Validate the query like a JSON body, so that the error names an argument such as bytes.
        _encode_fields(**query)
        if reads_keys:
            await self._start_watches()
        return await self._session.read(build_target(path, query), reads_keys=reads_keys)

    async def _mutate(
        self,
        method: str,
        path: str,
        body: Any,
        *,
        keys: Collection[str] = (),
        repeatable: bool = True,
        idempotency_key: str | None = None,
    ) -> NodeResponse:
        """Send a write.

        Args:
            method: The HTTP method.
            path: The request path.
            body: The request body, which is encoded as JSON.
            keys: What the write changes, if a later write can change that again. A policy or an
                AppRole is named by its path.
            repeatable: Whether to retry after an unknown outcome. This must be false for a route
                that ignores idempotency keys, because each copy would take effect.
            idempotency_key: The application's idempotency key.
        """
        text = msgspec.json.encode(body)
        if idempotency_key is None and repeatable:
            return await self._session.write_numbered(method, path, text, keys)
        return await self._session.write(method, path, text, idempotency_key, keys)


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


def _to_rows(items: Iterable[Mapping[str, Any]], name: str) -> Rows:
    """Copy a list of dictionaries, or raise an `InvalidArgument` that names it."""
    try:
        return [dict(item) for item in items]
    except TypeError, ValueError:
        raise invalid_argument(f"{name} must be a list of dictionaries") from None


def _encode_op(fields: dict[str, Any], name: str, *, exact: bool) -> msgspec.Raw:
    if (ttl := fields.pop("ttl", None)) is not None:
        fields["ttl_ms"] = merge_milliseconds(f"{name}.ttl", ttl, fields.get("ttl_ms"))
    if "value" in fields:
        fields["value"] = msgspec.Raw(to_json(fields["value"], f"{name}.value", exact=exact))
    return msgspec.Raw(argument_to_json(fields, name))


def _encode_fields(**fields: Any) -> dict[str, Any]:
    """Encode the arguments that are not None, or raise an error that names the invalid one."""
    return {
        name: msgspec.Raw(argument_to_json(value, name))
        for name, value in fields.items()
        if value is not None
    }
