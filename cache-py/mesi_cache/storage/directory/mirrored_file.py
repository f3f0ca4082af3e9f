"""Small JSON files that are stored twice, so that either copy can repair the other.

The other members cannot restore these files, because they hold this member's name, epoch and votes.
Each copy has a checksum and a *generation*, which increases with every write. The valid copy with
the higher generation is the current one. A file of an earlier release has generation 0.
"""

import logging
import os
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from mesi_cache.storage.damage import (
    DamageError,
    LostFileError,
    describe_damage,
    set_aside,
)
from mesi_cache.vendor.nodekit.formats import checked_json
from mesi_cache.vendor.nodekit.lifecycle.disk.errors import indicates_damage
from mesi_cache.vendor.nodekit.system import files

log = logging.getLogger(__name__)

_UNUSABLE = -1  # The generation of a copy that is missing or damaged.


class _Copy[T: msgspec.Struct](NamedTuple):
    path: Path
    generation: int = _UNUSABLE
    value: T | None = None
    problem: str = ""  # Why the copy cannot be read. It is empty if the copy is valid or missing.


class MirroredFile[T: msgspec.Struct]:
    """The file `NAME.json` and its mirror `NAME.mirror.json`. All methods block on disk I/O."""

    def __init__(self, path: Path, value_type: type[T]) -> None:
        self.path = path
        self._mirror_path = path.with_suffix(".mirror.json")
        self._value_type = value_type
        self._generation = 0  # The highest one that has been read or written.
        self._value: T | None = None  # The latest durable content, or None if there is none.

    @property
    def paths(self) -> tuple[Path, Path]:
        """The paths of both copies."""
        return self.path, self._mirror_path

    def read(self) -> T | None:
        """Return the current content, or None if neither copy exists. No file is changed.

        Raises:
            DamageError: No copy is valid.
            PermissionError: This process may not read a copy.
        """
        copies = self._read_copies()
        current = max(copies, key=lambda copy: copy.generation)
        for copy in copies:
            if copy.problem and current.value is None:
                raise DamageError(describe_damage(copy.path, copy.problem))
        self._generation, self._value = max(current.generation, 0), current.value
        return current.value

    def verify_exists(self) -> None:
        """Raise `LostFileError` if both copies have vanished since they were read or written."""
        if self._value is not None and not any(path.exists() for path in self.paths):
            raise LostFileError(self.path)

    def write(self, value: T) -> None:
        """Store `value` durably in both copies. One of them is valid at any time."""
        self.verify_exists()  # In an emptied directory, this file would look like a remnant.
        self._write(value)

    def _write(self, value: T) -> None:
        self._generation += 1
        fields = {**msgspec.to_builtins(value), "generation": self._generation}
        content = checked_json.encode(fields)
        try:
            # Overwriting needs one sync instead of two, which shortens a failover.
            with self._mirror_path.open("r+b") as mirror:
                mirror.write(content.ljust(os.fstat(mirror.fileno()).st_size))
                files.flush_and_sync(mirror)
        except FileNotFoundError, PermissionError:  # Root may have left the file behind.
            files.write_durably(self._mirror_path, content)
        files.write_durably(self.path, content)
        self._value = value

    def repair(self) -> str:
        """Rewrite both copies if one lacks the current content. Return a report, or ""."""
        self.verify_exists()
        copies = self._read_copies()
        outdated = [copy for copy in copies if copy.value != self._value or copy.problem]
        if self._value is None or not outdated:
            return ""
        is_migration = not self._generation
        damaged = [copy.path for copy in outdated if copy.problem]
        target = set_aside(self.path.parent, damaged) if damaged else None
        self._write(self._value)
        if is_migration and not damaged:
            return ""
        report = describe_damage(outdated[0].path, outdated[0].problem or "it is missing or old")
        report += ". It has been rewritten" + (
            f", and the old file is in {target}" if target else ""
        )
        log.warning("%s", report)
        return report

    def _read_copies(self) -> list[_Copy[T]]:
        return [self._read_copy(self.path), self._read_copy(self._mirror_path)]

    def _read_copy(self, path: Path) -> _Copy[T]:
        try:
            fields = checked_json.decode(path.read_bytes(), dict[str, Any])
            generation = msgspec.convert(fields.pop("generation", 0), int)
            return _Copy(path, generation, msgspec.convert(fields, self._value_type))
        except FileNotFoundError, NotADirectoryError:
            return _Copy(path)
        except (OSError, msgspec.MsgspecError) as e:
            if isinstance(e, OSError) and not indicates_damage(e, path):
                raise
            return _Copy(path, problem=f"it is not readable ({e})")
