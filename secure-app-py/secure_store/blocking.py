"""The blocking client, for programs that do not use asyncio.

It has the same methods, arguments and errors as `secure_store.client`.

Example:
    ```python
    from secure_store.blocking import SecureClient, Trust

    store = SecureClient(["https://127.0.0.1:8000"], token, trust=Trust(cert=["server.crt"]))
    password = store.get("app/password").value
    ```
"""

from __future__ import annotations

from functools import partial
from typing import Any

from secure_store import client
from secure_store.client import (
    Change,
    Conflict,
    Entry,
    Forbidden,
    NewToken,
    NotFound,
    Refused,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
    Written,
)
from secure_store.client.trust import Trust
from secure_store.vendor.nodekit.client.blocking import (
    Blocking,
    identity,
    signature_of,
    wrap_coroutine,
    wrap_iterator,
)

__all__ = [
    "Change",
    "Conflict",
    "Entry",
    "Forbidden",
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
]


class SecureClient(Blocking[client.SecureClient]):
    """A blocking client for a pair of secure store nodes.

    It is thread-safe, and reconnects automatically in a forked process. The arguments are those of
    `secure_store.client.SecureClient`.
    """

    @signature_of(client.SecureClient)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(partial(client.SecureClient, *args, **kwargs))

    @property
    def primary(self) -> str:
        """The URL of the node that the client currently considers the primary."""
        return self.inner().primary

    get = wrap_coroutine(client.SecureClient.get)
    get_json = wrap_coroutine(client.SecureClient.get_json)
    set = wrap_coroutine(client.SecureClient.set)
    delete = wrap_coroutine(client.SecureClient.delete)
    undelete = wrap_coroutine(client.SecureClient.undelete)
    destroy = wrap_coroutine(client.SecureClient.destroy)
    txn = wrap_coroutine(client.SecureClient.txn)
    list = wrap_iterator(client.SecureClient.list, identity)
    history = wrap_coroutine(client.SecureClient.history)
    watch = wrap_iterator(client.SecureClient.watch, identity)
    create_token = wrap_coroutine(client.SecureClient.create_token)
    tokens = wrap_coroutine(client.SecureClient.tokens)
    revoke_token = wrap_coroutine(client.SecureClient.revoke_token)
    policies = wrap_coroutine(client.SecureClient.policies)
    policy = wrap_coroutine(client.SecureClient.policy)
    put_policy = wrap_coroutine(client.SecureClient.put_policy)
    check_policy = wrap_coroutine(client.SecureClient.check_policy)
    ask = wrap_coroutine(client.SecureClient.ask)
