"""The secret with which the nodes of a cluster authenticate each other.

While the secret is being replaced, a node also holds the next one, from a file beside the current
one. Two nodes trust each other if they have any secret in common. The next secret has a file of its
own because a single secret may contain any text, including line breaks.

If a file is empty or unreadable, the node keeps its previous secrets and reports a warning.
"""

import hmac
import sys
from collections.abc import Mapping
from pathlib import Path

from ..formats import encoding
from .errors import ConfigError
from .reloading import Reloadable

NEXT_SUFFIX = ".next"
SECRET_HEADER = "X-Cluster-Secret"  # noqa: S105 - the name of a header
_HEADERS = (SECRET_HEADER, "X-Next-Cluster-Secret")
_CONTROL_BYTES = bytes((*range(0x09), *range(0x0A, 0x20), 0x7F))  # A header may contain a tab.


class ClusterSecret:
    """A fixed secret, or one that follows a file.

    Attributes:
        file: The files that the node's `PeerLinks` polls, or None for a fixed secret.
    """

    def __init__(self, source: bytes | Path) -> None:
        """Take the secret itself or its file. Raise `ConfigError` if a file is unusable."""
        self.file: Reloadable[tuple[bytes, ...]] | None = None
        if isinstance(source, bytes):
            self._fixed_value = source
        else:
            path = source.absolute()  # A program with an embedded node may change its directory.
            paths = path, Path(f"{path}{NEXT_SUFFIX}")
            self.file = Reloadable("cluster secrets", paths, lambda: _read_secrets(*paths))

    @property
    def values(self) -> tuple[bytes, ...]:
        """The current secret, followed by the next one if there is one."""
        return self.file.value if self.file else (self._fixed_value,)

    def headers(self) -> dict[str, str]:
        """Return the headers that authenticate a request. A node uses `secret_headers_for`."""
        return {
            name: _to_header_value(value).decode("latin-1")
            for name, value in zip(_HEADERS, self.values, strict=False)
        }

    def matches_headers(self, headers: Mapping[str, str]) -> bool:
        """Return whether a request carries one of the secrets."""
        # For a non-ASCII secret, curl sends the raw bytes, whereas a node sends each byte as one
        # Latin-1 character.
        return any(
            hmac.compare_digest(headers.get(name, "").encode(*codec), _to_header_value(value))
            for name in _HEADERS
            for codec in (("utf-8", "surrogateescape"), ("latin-1", "replace"))
            for value in self.values
        )


def _to_header_value(secret: bytes) -> bytes:
    """Remove the line breaks and the other bytes that a header cannot contain."""
    return secret.translate(None, _CONTROL_BYTES) or secret  # A missing header must never match.


def _read_secrets(path: Path, next_path: Path) -> tuple[bytes, ...]:
    try:
        # In this order, a rename between the two reads cannot hide the next secret.
        next_values = _read_next(path, next_path)
        return _read(path), *next_values
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename or path}: {error.strerror}") from None


def _read_next(path: Path, next_path: Path) -> tuple[bytes, ...]:
    if not (path.is_file() and next_path.is_file()):
        return ()
    # In a shared directory such as /tmp, any user could create this file.
    if sys.platform != "win32" and next_path.lstat().st_uid not in (0, path.stat().st_uid):
        raise ConfigError(f"{next_path} must belong to root or to the owner of {path.name}")
    return (_read(next_path),)


def _read(path: Path) -> bytes:
    """Read a secret in any Unicode encoding, without surrounding whitespace."""
    try:
        text = encoding.read_stripped(path)
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None
    if not text:
        raise ConfigError(f"{path} is empty")
    return text.encode()
