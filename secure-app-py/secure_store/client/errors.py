"""Exceptions raised by the client."""

from typing import Any

from secure_store.vendor.nodekit.client.errors import MAY_STILL_RUN, PicklableError


class SecureError(PicklableError):
    """Base class of all client errors."""


class Refused(SecureError):
    """A node rejected the request.

    Attributes:
        status: The HTTP status.
        body: The decoded response body.
        definite: False if an earlier attempt of the same write received no response. That attempt
            may have taken effect, or may still do so. It is True for `NotFound` and `Conflict`.
    """

    def __init__(self, status: int, body: dict[str, Any], *, definite: bool = True) -> None:
        parts = (status, body.get("error", "refused"), body.get("field"), body.get("detail"))
        message = ": ".join(str(part) for part in parts if part)
        super().__init__(message if definite else f"{message}. {MAY_STILL_RUN}")
        self.status = status
        self.body = body
        self.definite = definite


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


class Unavailable(SecureError):
    """No node completed the request in time, or the client is closed.

    Attributes:
        definite: True if the request certainly had no effect. Otherwise a write may have taken
            effect, or may still do so.
    """

    def __init__(self, message: str, *, definite: bool) -> None:
        super().__init__(message)
        self.definite = definite


class WrongService(Unavailable):
    """The server is not a node of a secure store, or does not use TLS. A retry cannot succeed."""


class Untrusted(SecureError):
    """A node's certificate could not be verified. The request and token were not sent."""
