"""The data directory: whose it is, and that only one process uses it at a time.

lock            held (flock / msvcrt) as long as the process lives
identity.json   written once, when there is something to call one's own
incarnation     grows with every start
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import IO, Generic, TypeVar

import msgspec

from ..config.settings import ConfigError
from . import files

I = TypeVar("I", bound=msgspec.Struct)  # noqa: E741 - an identity


class DataDir(Generic[I]):
    """An open, locked data directory. `close()` releases the lock; the process's death does too."""

    def __init__(self, path: Path, lock_file: IO[bytes], identity: I | None) -> None:
        self.path = path
        self.identity = identity  # None: nothing was ever promised from here
        self._lock_file = lock_file

    @classmethod
    def open(
        cls, path: Path, kind: type[I], refuse: Callable[[I], str | None], *, private: bool = False
    ) -> DataDir[I]:
        """Lock `path`, creating it if absent. `refuse` says why it is not this node's, or None.

        Raises ConfigError, with nothing written, if it is refused, in use, or cannot be read or
        made.
        """

        def judged() -> I | None:
            identity = stored_identity(path, kind)
            reason = refuse(identity) if identity is not None else None
            if reason is not None:
                raise ConfigError(f"{path} {reason}")
            return identity

        try:
            judged()
            if private:
                files.private_directory(path)
            path.mkdir(parents=True, exist_ok=True)
            lock_file = (path / "lock").open("ab")
            try:
                if not files.try_lock(lock_file):
                    raise ConfigError(f"{path} is in use by another process")
                return cls(path, lock_file, judged())  # only now does nobody write it meanwhile
            except BaseException:
                lock_file.close()
                raise
        except OSError as e:
            raise ConfigError(f"{path}: {e.strerror or e}") from e

    def claim(self, identity: I) -> None:
        """Write identity.json, durably: from now on this is its directory."""
        files.write_durably(self.path / "identity.json", msgspec.json.encode(identity))
        self.identity = identity

    def next_incarnation(self, wall_ms: int) -> int:
        """A number that no earlier start used, durable on return: peers tell this life from earlier
        ones by it. Taken from the clock, so that it grows even over a lost disk, and from the last
        one, so that it grows even if the clock goes back. Raises OSError."""
        path = self.path / "incarnation"
        try:
            before = int(path.read_text("ascii"))
        except (FileNotFoundError, ValueError):
            before = 0
        incarnation = max(before + 1, wall_ms)
        files.write_durably(path, str(incarnation).encode())
        return incarnation

    def close(self) -> None:
        self._lock_file.close()


def stored_identity(path: Path, kind: type[I]) -> I | None:
    """Whose directory it is; None if nobody's. Raises ConfigError."""
    file = path / "identity.json"
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except msgspec.MsgspecError as e:
        raise ConfigError(f"{file} is not readable: {e}") from e
