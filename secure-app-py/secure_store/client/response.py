"""The store's view of an HTTP response."""

from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from secure_store.client.errors import (
    Conflict,
    Forbidden,
    InvalidArgument,
    NotFound,
    Refused,
    Unauthenticated,
    Unavailable,
    WrongService,
)
from secure_store.vendor.nodekit.client.messages import Response
from secure_store.vendor.nodekit.exceptions import INVALID_ARGUMENT_STATUSES
from secure_store.vendor.nodekit.formats.json_codec import decode_raw_fields

_ERROR_CLASSES = {
    401: Unauthenticated,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    **dict.fromkeys(INVALID_ARGUMENT_STATUSES, InvalidArgument),
}


class _Fields(dict[str, Any]):
    """The fields of a successful response. A missing field means that the server is not a node."""

    def __missing__(self, name: str) -> NoReturn:
        raise WrongService(
            f"the response lacks the field {name!r}: the server is not a secure-store node",
            definite=False,
        )


class NodeResponse:
    """A final response from a node.

    Attributes:
        stale: Whether a read was served without the primary's confirmation.
    """

    def __init__(self, response: Response, *, stale: bool = False) -> None:
        self._response = response
        self._fields: _Fields | None = None
        self.stale = stale

    @property
    def body(self) -> dict[str, Any]:
        """The decoded body."""
        if self._fields is None:
            self._fields = _Fields(self._response.fields())
        return self._fields

    def raw_field(self, name: str) -> msgspec.Raw:
        """Return the JSON text of one field of the body."""
        fields = _Fields()
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):  # The lookup below reports it.
            fields.update(decode_raw_fields(self._response.body))
        text: msgspec.Raw = fields[name]
        return text.copy()

    @property
    def degraded(self) -> bool:
        """Whether the primary reported that its replica is not in step."""
        return self._response.header("X-Replication") == "degraded"

    @property
    def version(self) -> int | None:
        """The version number in the `ETag` header, if there is one."""
        etag = self._response.header("ETag").strip('"')
        return int(etag) if etag.isascii() and etag.isdigit() else None


def is_throttled_token(response: Response) -> bool:
    """Return whether a 429 stands for a 401, because an address has sent many invalid tokens."""
    return response.status == 429 and response.fields().get("error") == "Too many invalid tokens"


def raise_for_status(response: Response, *, is_read: bool) -> None:
    """Raise the matching subclass of `SecureError` if the response is an error."""
    if response.status < 400:
        return
    fields = response.fields()
    is_rejection = "error" in fields and response.status not in (500, 502, 504)
    definite = is_read or (response.definite and bool(fields.get("definite", is_rejection)))
    error_class = _ERROR_CLASSES.get(response.status, Refused)
    if error_class in (NotFound, Conflict) and not definite:
        # The nodes do not remember a request that has changed nothing, so a delayed attempt is
        # executed again, and may then find the key or the version.
        rejection = error_class(response.status, fields)
        message = f"one attempt got no response, and another got {rejection}"
        raise Unavailable(message, definite=False)
    if is_throttled_token(response):
        error_class = Unauthenticated
    raise error_class(response.status, fields, definite=definite)
