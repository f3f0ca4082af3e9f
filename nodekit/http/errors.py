"""Errors as clients see them: `{"error": "<stable sentence>", …details}`, or RFC 9457 if they ask.

A reply that leaves the outcome unknown says `"definite": false`, so that clients know whether a
retry can double an effect.
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections.abc import Mapping
from http import HTTPStatus

import msgspec

Headers = tuple[tuple[str, str], ...]

JSON = "application/json; charset=utf-8"
PROBLEM = "application/problem+json"
REQUEST_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}", re.ASCII)
# Unique without asking the kernel for randomness at every request.
_LIFE, _numbers = secrets.token_hex(6), itertools.count(1)
_encode = msgspec.json.Encoder().encode


class ApiError(Exception):
    """An answer other than success: `status`, the stable sentence, details, headers."""

    def __init__(
        self,
        status: int,
        error: str,
        /,  # so that details may have these names too
        *,
        headers: Mapping[str, str] | None = None,
        **details: object,
    ) -> None:
        super().__init__(error)
        self.status = status
        self.error = error
        self.details = details
        self.headers: Headers = tuple((headers or {}).items())

    def __reduce__(self) -> tuple[object, ...]:
        """It may be raised in another process."""
        return type(self), (self.status, self.error), vars(self)

    def body(self) -> bytes:
        return _encode({"error": self.error, **self.details})

    def problem(self, path: str) -> bytes:
        """The body by RFC 9457, which uses two of our names itself: its status is the number, its
        detail the error."""
        renamed = {"status": "code", "detail": "hint"}
        details = {renamed.get(name, name): value for name, value in self.details.items()}
        return _encode(
            {
                **details,
                "type": "about:blank",
                "title": HTTPStatus(self.status).phrase,
                "status": self.status,
                "detail": self.error,
                "instance": path,
            }
        )


def internal_error() -> ApiError:
    """For what nobody foresaw, after it was logged."""
    return ApiError(500, "Internal error", definite=False)


def new_request_id() -> str:
    return f"{_LIFE}-{next(_numbers):x}"


def clean_request_id(given: str | None) -> str:
    """The client's X-Request-Id if it is a clean one, else a new one."""
    return given if given is not None and REQUEST_ID.fullmatch(given) else new_request_id()
