"""A replicated key-value store for secrets, with access control and a tamper-evident audit log.

The asyncio client, its results and its exceptions can be imported from this package.
`secure_store.blocking` has the blocking client.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from secure_store import _compat  # noqa: F401 - registers the earlier module names

if TYPE_CHECKING:
    from secure_store.client import (
        Adopted,
        Change,
        Conflict,
        Entry,
        Forbidden,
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


def __getattr__(name: str) -> object:
    """Import the client on first use, so that a node starts without it."""
    if name in __all__:
        return getattr(import_module("secure_store.client"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
