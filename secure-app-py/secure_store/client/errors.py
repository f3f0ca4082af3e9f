"""Exceptions raised by the client."""

from secure_store.vendor.nodekit.exceptions import (
    ClientError,
    InvalidArgument,
    Misconfigured,
    Refused,
    Unavailable,
    Untrusted,
    WrongService,
    adopt_family,
    invalid_argument,
)

__all__ = [
    "Conflict",
    "Forbidden",
    "InvalidArgument",
    "Misconfigured",
    "NotFound",
    "Refused",
    "SecureError",
    "Unauthenticated",
    "Unavailable",
    "Untrusted",
    "WrongService",
    "invalid_argument",
]

SecureError = ClientError
"""Base class of all client errors."""
adopt_family(__name__, "SecureError")


class Unauthenticated(Refused):
    """The token is unknown, expired, exhausted or revoked (HTTP 401, or 429 if repeated)."""


class Forbidden(Refused):
    """The token lacks the required permission (HTTP 403)."""


class NotFound(Refused):
    """The key, version, token or role does not exist (HTTP 404)."""


class Conflict(Refused):
    """The version is not the expected one, or a promotion was rejected (HTTP 409)."""

    @property
    def current_version(self) -> int | None:
        """The key's current version after a version conflict, or None for other conflicts."""
        return self.body.get("current_version")
