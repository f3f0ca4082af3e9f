"""Parsing of HTTP responses for the client."""

from __future__ import annotations

from typing import Any

import aiohttp
import msgspec

from secure_store.client.errors import Conflict, Forbidden, NotFound, Refused, Unauthenticated

RETRYABLE_STATUSES = (429, 502, 503, 504)  # From a node or from a proxy in front of it.
_ERROR_CLASSES = {401: Unauthenticated, 403: Forbidden, 404: NotFound, 409: Conflict}


class NodeResponse:
    """A parsed HTTP response."""

    def __init__(self, response: aiohttp.ClientResponse, raw: bytes) -> None:
        self.status = response.status
        self.raw = raw
        self.degraded = response.headers.get("X-Replication") == "degraded"
        retry_after = response.headers.get("Retry-After", "")
        self.retry_after_s = (
            float(retry_after) if retry_after.isascii() and retry_after.isdigit() else 0.0
        )
        etag = response.headers.get("ETag", "").strip('"')
        self.version = int(etag) if etag.isascii() and etag.isdigit() else None
        try:
            decoded = msgspec.json.decode(raw)
        except (msgspec.DecodeError, UnicodeDecodeError):
            decoded = None
        self.body: dict[str, Any] = decoded if isinstance(decoded, dict) else {}
        # A proxy or load balancer may respond with a redirect or an HTML page of its own.
        is_redirect = self.status in range(300, 400)
        has_json_body = bool(self.body)
        self.is_from_node = not is_redirect and (has_json_body or self.status in RETRYABLE_STATUSES)

    @property
    def error(self) -> str:
        """The error message, or the status if the body has none."""
        return str(self.body.get("error", self.status))

    @property
    def definite(self) -> bool:
        """Whether this error response proves that the request had no effect."""
        is_rejection = "error" in self.body and self.status not in (500, 502, 504)
        return bool(self.body.get("definite", is_rejection))


def build_error(response: NodeResponse, *, definite: bool) -> Refused:
    """Return the exception for an error response."""
    return _ERROR_CLASSES.get(response.status, Refused)(
        response.status, response.body, definite=definite
    )
