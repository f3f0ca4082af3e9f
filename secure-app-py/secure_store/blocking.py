"""The client for programs that are not asynchronous: the same names, arguments and errors.

    from secure_store.blocking import SecureClient, Trust

    store = SecureClient(["https://127.0.0.1:8000"], token, trust=Trust(cert=["server.crt"]))
    password = store.get("app/password").value

Any thread may use it, and a forked process connects anew.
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
from secure_store.vendor.nodekit.client.blocking import Blocking, iterator, like, method, same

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
    """One client of the pair."""

    @like(client.SecureClient)
    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(partial(client.SecureClient, *arguments, **named))

    @property
    def primary(self) -> str:
        """Where writes went last."""
        return self.inner().primary

    get = method(client.SecureClient.get)
    get_json = method(client.SecureClient.get_json)
    set = method(client.SecureClient.set)
    delete = method(client.SecureClient.delete)
    undelete = method(client.SecureClient.undelete)
    destroy = method(client.SecureClient.destroy)
    txn = method(client.SecureClient.txn)
    list = iterator(client.SecureClient.list, same)
    history = method(client.SecureClient.history)
    watch = iterator(client.SecureClient.watch, same)
    create_token = method(client.SecureClient.create_token)
    tokens = method(client.SecureClient.tokens)
    revoke_token = method(client.SecureClient.revoke_token)
    policies = method(client.SecureClient.policies)
    policy = method(client.SecureClient.policy)
    put_policy = method(client.SecureClient.put_policy)
    check_policy = method(client.SecureClient.check_policy)
    ask = method(client.SecureClient.ask)
