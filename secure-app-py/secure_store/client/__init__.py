"""The asyncio client of the secure store.

Example:
    ```python
    urls = ["https://127.0.0.1:8000", "https://127.0.0.1:8001"]
    async with SecureClient(urls, token, tls=Trust(cert=["server.crt"])) as store:
        written = await store.set("a/b", {"n": 1}, expected_version=0)
        entry = await store.get("a/b")
    ```

`secure_store.blocking` offers the same interface for programs that do not use asyncio.
"""

from secure_store.client.errors import (
    Conflict,
    Forbidden,
    InvalidArgument,
    Misconfigured,
    NotFound,
    Refused,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
    WrongService,
)
from secure_store.client.models import Adopted, Change, Entry, NewSecretId, NewToken, Written
from secure_store.client.secure_client import SecureClient
from secure_store.client.trust import Trust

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
