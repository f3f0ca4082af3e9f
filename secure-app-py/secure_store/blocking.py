"""The blocking client, for programs that do not use asyncio.

It has the same methods, arguments and errors as `secure_store.client`.

Example:
    ```python
    from secure_store.blocking import SecureClient, Trust

    store = SecureClient(["https://127.0.0.1:8000"], token, tls=Trust(cert=["server.crt"]))
    password = store.get("app/password").value
    ```
"""

from collections.abc import Generator
from typing import Any, Self

from secure_store import client
from secure_store.client import (
    Adopted,
    Change,
    Conflict,
    Entry,
    Forbidden,
    InvalidArgument,
    Misconfigured,
    NewSecretId,
    NewToken,
    NotFound,
    Refused,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
    Written,
    WrongService,
)
from secure_store.client.concurrent_reads import run_in_threads
from secure_store.client.trust import Trust
from secure_store.vendor.nodekit.client.runtime.blocking import (
    Wrapped,
    iterate_inline,
    signature_of,
    wrap_inline,
    wrap_inline_iterator,
)
from secure_store.vendor.nodekit.client.transport.socket_transport import (
    SocketTransport,
    run_inline,
)
from secure_store.vendor.nodekit.client.transport.transport import Transport

__all__ = [
    "Adopted",
    "Change",
    "Conflict",
    "Entry",
    "Forbidden",
    "InvalidArgument",
    "Misconfigured",
    "NewSecretId",
    "NewToken",
    "NotFound",
    "Refused",
    "SecureClient",
    "SecureError",
    "Trust",
    "Unauthenticated",
    "Unavailable",
    "Untrusted",
    "Written",
    "WrongService",
]


class _SocketClient(client.SecureClient):
    """The asyncio client's logic on plain sockets. Its coroutines never suspend."""

    _run_workers = staticmethod(run_in_threads)

    def _create_transport(self) -> Transport:
        return SocketTransport()

    def run_watch(self, prefix: str, last_id: str, *, exact: bool) -> Generator[Change]:
        """Start a watch and yield a placeholder. Then yield the changes."""
        watch = self._create_watch(prefix, last_id)
        try:
            run_inline(watch.start(keep_stream=True))
            yield Change("started")
            yield from iterate_inline(watch.changes(exact=exact))
        finally:
            run_inline(watch.close())

    async def _start_watches(self) -> None:
        """Do nothing, because each watch was started when it was created."""

    async def close(self) -> None:
        """Close the idle connections, but keep the client usable."""
        await self._session.close()


class SecureClient(Wrapped[client.SecureClient]):
    """A blocking client for a pair of secure store nodes.

    The client finds the primary and follows it after a failover. Each write is retried until its
    outcome is known, and takes effect only once. Every request may raise `Unauthenticated`,
    `Forbidden`, `Unavailable` or `Untrusted`.

    Requests use plain sockets in the calling thread. Threads and greenlets may share the client,
    and a forked process opens its own connections.
    """

    @signature_of(client.SecureClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._client = _SocketClient(*args, **kwargs)

    def __repr__(self) -> str:
        return repr(self._client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def inner(self) -> client.SecureClient:
        """Return the object that implements this client's methods."""
        return self._client

    def close(self, within_s: float | None = None) -> None:
        """Close the idle connections. The client reconnects if it is used again.

        Args:
            within_s: Ignored, because closing never waits.
        """
        run_inline(self._client.close())

    @property
    def primary(self) -> str:
        """The URL of the node to which the client currently sends writes."""
        return self.inner().primary

    def watch(
        self, prefix: str = "", *, last_id: str = "", exact: bool = False
    ) -> Generator[Change]:
        """Connect, and return the changes of keys as they happen.

        To keep a copy of some keys, call this method, read the keys, and then iterate. If the
        stream breaks or the primary changes, the client resumes where it left off. After a change
        of the kind `lost`, read the keys again.

        Args:
            prefix: Only watch keys that start with this text.
            last_id: Resume after the change with this `id`.
            exact: Decode fractional numbers as `Decimal` instead of `float`.

        Returns:
            A generator of the changes after this call. It holds a connection until it is closed.

        Raises:
            Unauthenticated: During the iteration, if the token was revoked or has expired, and no
                new login replaced it.
            Unavailable: During the iteration, if no node responded within the client's timeout.
        """
        changes = self._client.run_watch(prefix, last_id, exact=exact)
        next(changes)  # Closing a generator runs its `finally` block only if it has started.
        return changes

    get = wrap_inline(client.SecureClient.get)
    get_json = wrap_inline(client.SecureClient.get_json)
    get_prefix = wrap_inline(client.SecureClient.get_prefix)
    set = wrap_inline(client.SecureClient.set)
    delete = wrap_inline(client.SecureClient.delete)
    undelete = wrap_inline(client.SecureClient.undelete)
    destroy = wrap_inline(client.SecureClient.destroy)
    txn = wrap_inline(client.SecureClient.txn)
    list = wrap_inline_iterator(client.SecureClient.list)
    history = wrap_inline(client.SecureClient.history)
    create_token = wrap_inline(client.SecureClient.create_token)
    tokens = wrap_inline(client.SecureClient.tokens)
    adopt_tokens = wrap_inline(client.SecureClient.adopt_tokens)
    revoke_token = wrap_inline(client.SecureClient.revoke_token)
    policies = wrap_inline(client.SecureClient.policies)
    policy = wrap_inline(client.SecureClient.policy)
    put_policy = wrap_inline(client.SecureClient.put_policy)
    delete_policy = wrap_inline(client.SecureClient.delete_policy)
    check_policy = wrap_inline(client.SecureClient.check_policy)
    ask = wrap_inline(client.SecureClient.ask)
    get_bytes = wrap_inline(client.SecureClient.get_bytes)
    set_bytes = wrap_inline(client.SecureClient.set_bytes)
    login = wrap_inline(client.SecureClient.login)
    login_jwt = wrap_inline(client.SecureClient.login_jwt)
    renew_self = wrap_inline(client.SecureClient.renew_self)
    revoke_self = wrap_inline(client.SecureClient.revoke_self)
    create_child_token = wrap_inline(client.SecureClient.create_child_token)
    capabilities = wrap_inline(client.SecureClient.capabilities)
    put_approle = wrap_inline(client.SecureClient.put_approle)
    approle = wrap_inline(client.SecureClient.approle)
    approles = wrap_inline(client.SecureClient.approles)
    delete_approle = wrap_inline(client.SecureClient.delete_approle)
    create_secret_id = wrap_inline(client.SecureClient.create_secret_id)
    secret_ids = wrap_inline(client.SecureClient.secret_ids)
    destroy_secret_id = wrap_inline(client.SecureClient.destroy_secret_id)
