"""What comes back to the client's user: typed errors, values, and one node's answer."""

from __future__ import annotations

from typing import Any


class SecureError(Exception):
    """Base of all errors of this client."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Process pools pickle errors; by default that calls `__init__` with the message alone."""
        return type(self).__new__, (type(self), *self.args), vars(self)


class Refused(SecureError):
    """The request itself is refused; `status` and `body` of the answer. If not `definite`, an
    earlier try of a write has had no answer, and may have happened, or still happen."""

    def __init__(self, status: int, body: dict[str, Any], *, definite: bool = True) -> None:
        super().__init__(f"{status}: {body.get('error', 'refused')}")
        self.status = status
        self.body = body
        self.definite = definite


class Unauthenticated(Refused):
    """401: the token is unknown, expired, used up or revoked."""


class Forbidden(Refused):
    """403: the token's roles do not allow this."""


class NotFound(Refused):
    """404: there is no such key, version, token or role."""


class Conflict(Refused):
    """409: `expected_version` is not the current one (`current_version`), or a promotion is
    refused."""

    @property
    def current_version(self) -> int | None:
        return self.body.get("current_version")


class Unavailable(SecureError):
    """No answer in time. If not `definite`, a write may have happened, or still happen."""

    def __init__(self, message: str, *, definite: bool) -> None:
        super().__init__(message)
        self.definite = definite


class Untrusted(SecureError):
    """A node could not prove that it is one of ours; nothing was sent to it."""


class Broken(Exception):
    """A try without an answer. `definite`: the request was not even sent."""

    def __init__(self, message: str, *, definite: bool) -> None:
        super().__init__(message)
        self.definite = definite
