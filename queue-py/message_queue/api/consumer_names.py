"""The names under which peeks and statistics show consumers."""

from __future__ import annotations

from collections.abc import Mapping

MAX_NAME_CHARS = 80


def consumer_name(headers: Mapping[str, str], address: str | None) -> str:
    """Return the name that a client has given itself, or else its address.

    The name is only displayed, so the headers need not come from a trusted proxy.
    """
    name = headers.get("X-Consumer") or headers.get("X-Forwarded-For") or address or ""
    # Invalid UTF-8 in a header becomes surrogates, which could not be sent to the other nodes.
    return name[:MAX_NAME_CHARS].encode(errors="replace").decode()
