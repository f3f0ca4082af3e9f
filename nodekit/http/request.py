"""The request object that route handlers receive.

Most handlers are plain functions that take a `Request`. A handler either responds immediately or
stores the request and responds later. The fast path in `server.py` and the aiohttp path in
`application.py` both build the same object, so a handler behaves identically on both.
"""

import posixpath
import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final
from urllib.parse import unquote_to_bytes

from ..observability.request_log import log_failure
from .errors import JSON, PROBLEM, ApiError, Headers

NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})
ENCODED_PATH_HEADER: Final = "X-Encoded-Path"
_PATH: Final = re.compile(r"/[A-Za-z0-9._~:/@!$&'()*+,;=%-]*")
type ResponseWriter = Callable[[int, Headers, str, bytes], None]


class Request:
    """A fully received HTTP request, with methods for responding to it.

    Attributes:
        target: The path and query string, still percent-encoded.
        path_params: The decoded values of the `{name}` placeholders in the route's path.
        remote: The client's IP address.
        shares_connection: Whether the request arrived on a multiplexed connection, and so uses no
            file descriptor of its own.
        on_disconnect: Called if the client disconnects before the response is written. It is never
            called afterward, because no connection error proves that the response did not arrive.
        check_access: Set only for a request that may wait for an event, such as a long poll. It
            raises `ApiError` if the client's token no longer permits the request. The server
            cancels a waiting request when that happens, or when the client closes its sending
            side. Set it before the handler returns, or use `Route.waits`.
    """

    __slots__ = (
        "_write_response",
        "body",
        "check_access",
        "headers",
        "method",
        "on_disconnect",
        "path_params",
        "remote",
        "request_id",
        "shares_connection",
        "target",
    )

    def __init__(
        self,
        method: str,
        target: str,
        path_params: Mapping[str, str],
        body: bytes,
        request_id: str,
        headers: Mapping[str, str],
        remote: str,
        write_response: ResponseWriter,
    ) -> None:
        self.method = method
        self.target = target
        self.path_params = path_params
        self.body = body
        self.request_id = request_id
        self.headers = headers
        self.remote = remote
        self.shares_connection = False
        self.on_disconnect: Callable[[], object] | None = None
        self.check_access: Callable[[], object] | None = None
        self._write_response: ResponseWriter | None = write_response

    @property
    def is_open(self) -> bool:
        """Whether the client is still waiting for a response."""
        return self._write_response is not None

    def query(self) -> dict[str, str]:
        """Parse the query string.

        Raises:
            ApiError: Status 400, if a parameter is repeated or is not valid UTF-8.
        """
        return parse_query(self.target)

    def respond(
        self, body: bytes, status: int = 200, headers: Headers = (), content_type: str = JSON
    ) -> None:
        """Send the response. Do nothing if one was already sent or the client has disconnected."""
        write_response, self._write_response = self._write_response, None
        if write_response is not None:
            if status >= 400:
                log_failure(self.method, self.target, self.request_id, self.headers, status, body)
            write_response(status, headers, content_type, body)

    def reject(self, error: ApiError) -> None:
        """Send an error response, in RFC 9457 format if the client accepts that."""
        if PROBLEM in self.headers.get("Accept", ""):
            path = self.target.partition("?")[0]
            self.respond(error.to_problem_json(path), error.status, error.headers, PROBLEM)
        else:
            self.respond(error.to_json(), error.status, error.headers)

    def cancel_if_revoked(self) -> None:
        """Reject a waiting request if `check_access` fails, and clean up as after a disconnect."""
        if self.check_access is None or not self.is_open:
            return
        try:
            self.check_access()
        except ApiError as error:
            on_disconnect, self.on_disconnect = self.on_disconnect, None
            self.reject(error)
            if on_disconnect is not None:
                on_disconnect()

    def mark_disconnected(self) -> None:
        """Record a disconnect, and run `on_disconnect` if the client was still waiting."""
        on_disconnect = self.on_disconnect
        if self._write_response is not None:
            self._write_response = None
            if on_disconnect is not None:
                on_disconnect()


def parse_query(target: str) -> dict[str, str]:
    """Return the query parameters of a request target, or raise `ApiError` with status 400."""
    fields: dict[str, str] = {}
    for part in target.partition("?")[2].split("&"):
        name, _, value = part.partition("=")
        if "%" in part or "+" in part:
            name, value = (
                unquote_utf8(name.replace("+", " ")),
                unquote_utf8(value.replace("+", " ")),
            )
        if name in fields:
            raise ApiError(400, "Duplicate query parameter", field=name)
        if part:
            fields[name] = value
    return fields


def restore_path(target: str, encoded_path: str) -> str:
    """Return a target with its path replaced by the value of the `X-Encoded-Path` header.

    Some proxies decode `%2F` and resolve dot segments, which changes the names in a path. A client
    therefore repeats such a path in the header. The two paths must be equivalent for the proxy, so
    that the header cannot bypass the proxy's own access rules.

    Raises:
        ApiError: Status 400, if the paths are not equivalent.
    """
    path, separator, query = target.partition("?")
    if not _PATH.fullmatch(encoded_path) or _normalize(encoded_path) != _normalize(path):
        detail = f"The {ENCODED_PATH_HEADER} header does not match the path"
        raise ApiError(400, "Invalid URL", detail=detail)
    return encoded_path + separator + query


def _normalize(path: str) -> str:
    return posixpath.normpath("/" + unquote_utf8(path).lstrip("/"))


def unquote_utf8(text: str) -> str:
    """Decode percent-encoded UTF-8, for example `caf%C3%A9` to `café`.

    Invalid UTF-8 raises `ApiError` with status 400. Substituting replacement characters would make
    the request refer to a different resource than the client intended.
    """
    try:
        return unquote_to_bytes(text).decode() if "%" in text else text
    except UnicodeDecodeError:
        hint = "Percent-encode names as UTF-8: é is %C3%A9"
        raise ApiError(400, "Invalid URL", detail=hint) from None
