"""The Python client.

    trust = Trust(cert=["server.crt"])
    async with SecureClient(["https://127.0.0.1:8000", "https://127.0.0.1:8001"], token,
                            trust=trust) as store:
        written = await store.set("a/b", {"n": 1}, expected_version=0)
        entry = await store.get("a/b")

It finds the primary and follows it when it changes. Each write carries an Idempotency-Key, so it is
sent again until its outcome is known, and happens once. Reads ask the primary, which never goes
back in time (`read_from="any"`: whichever node answers). Waiting between tries grows with jitter
and is never shorter than a node's Retry-After; time in which the event loop was blocked does not
count. The token goes into the Authorization header of requests to nodes that `trust` has verified,
and nowhere else: not into logs, errors or `repr`.

Each event loop and process opens it for itself, by `async with`. What is under way when it is
closed, or when its caller is cancelled, may still happen.
"""

from secure_store.client.errors import (
    Conflict,
    Forbidden,
    NotFound,
    Refused,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
)
from secure_store.client.models import Change, Entry, NewToken, Written
from secure_store.client.secure_client import SecureClient
from secure_store.client.trust import Trust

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
