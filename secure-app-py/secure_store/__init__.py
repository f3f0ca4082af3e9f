"""A replicated key-value store for secrets, with access control and a tamper-evident audit log.

The asyncio client, its results and its exceptions can be imported from this package.
`secure_store.blocking` has the blocking client.
"""

from functools import partial
from typing import TYPE_CHECKING

from secure_store.vendor.nodekit.exports import import_from_client, list_names

if TYPE_CHECKING:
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
        SecureClient,
        SecureError,
        Trust,
        Unauthenticated,
        Unavailable,
        Untrusted,
        Written,
        WrongService,
    )

__version__ = "0.8.0"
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

__getattr__ = partial(import_from_client, __name__)
__dir__ = partial(list_names, __name__)
