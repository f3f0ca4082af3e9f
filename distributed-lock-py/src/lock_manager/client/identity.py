"""Client IDs."""

import os
import secrets
import socket

MAX_PREFIX_BYTES = 200  # IDs are limited to 256 bytes, which leaves space for suffixes.


def new_client_id() -> str:
    """Return a unique ID of the form `host:pid:random`, so that operators can find the holder."""
    return f"{_shorten(socket.gethostname())}:{os.getpid()}:{secrets.token_hex(6)}"


def derive_client_id(client_id: str) -> str:
    """Return a new client ID with `client_id` as its prefix, within the length limit."""
    return f"{_shorten(client_id)}.{secrets.token_hex(4)}"


def _shorten(text: str) -> str:
    return text.encode(errors="replace")[:MAX_PREFIX_BYTES].decode(errors="ignore")
