"""A replicated key-value store for secrets, with access control and a tamper-evident audit log.

The asyncio client, its results and its exceptions can be imported from this package.
`secure_store.blocking` has the blocking client.
"""

from secure_store.vendor import nodekit as _nodekit  # noqa: F401 - checks the version of Python

# A node does not load the client. An old Python would reject the `lazy` keyword before
# it reaches the check above.
__lazy_modules__ = ["secure_store.client"]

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

__version__ = "0.9.0"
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
