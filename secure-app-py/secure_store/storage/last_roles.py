"""The file `static_roles.json`, with the last roles of each static token that a node has loaded."""

import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec

from secure_store.config import ConfigError
from secure_store.vendor.nodekit.formats import checked_json
from secure_store.vendor.nodekit.system.files import write_durably

log = logging.getLogger(__name__)

FILE_NAME = "static_roles.json"


class LastRoles:
    """The roles that each name had when it was last in this node's tokens file.

    Attributes:
        by_name: The roles for each name, such as `file:ops`. A name is never removed.

    Raises:
        ConfigError: The file is unusable. Ignoring it could give a token more permissions.
    """

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FILE_NAME
        self._has_checksum = True  # The file of an earlier release is written again.
        self._stored = self._read()
        self._has_failed = False
        self.by_name = dict(self._stored)

    def _read(self) -> dict[str, tuple[str, ...]]:
        try:
            text = self._path.read_bytes()
            self._has_checksum = checked_json.has_checksum(text)
            return checked_json.decode(text, dict[str, tuple[str, ...]])
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.MsgspecError) as e:
            raise ConfigError(
                f"cannot read {self._path}: {e}; restore the file, or copy it from the other node"
            ) from None

    def update(self, roles: Mapping[str, tuple[str, ...]]) -> None:
        """Remember the current roles. If they cannot be stored, the next call tries again."""
        self.by_name.update(roles)
        if self.by_name == self._stored and self._has_checksum:
            return
        try:
            write_durably(self._path, checked_json.encode(self.by_name), is_secret=True)
        except OSError as e:  # A full disk must not keep a revocation from taking effect.
            if not self._has_failed:
                log.error("cannot write %s, retrying: %s", self._path, e.strerror or e)
            self._has_failed = True
        else:
            self._stored, self._has_failed = dict(self.by_name), False
            self._has_checksum = True
