"""Files that survive: a crash, a power cut, a virus scanner, and other people's eyes.

Everything here blocks for as long as the disk does (and up to PATIENCE_S where Windows refuses):
call it before the event loop runs, or in a thread.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, TypeVar

if sys.platform != "win32":
    import fcntl

T = TypeVar("T")

PATIENCE_S = 2.0
SHORT_PATIENCE_S = 0.05  # elsewhere a refusal is nearly always meant
# Access denied, sharing violation, lock violation: somebody else has the file open for a moment.
_HELD_BY_ANOTHER = frozenset({5, 32, 33})
# What a file system says that has no F_FULLFSYNC (network drives, some external ones).
_NOT_SUPPORTED = frozenset({errno.ENOTSUP, errno.EINVAL, errno.ENOTTY, errno.ENOSYS})
_NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | getattr(os, "O_BINARY", 0)
_FULL_SYNC: int | None = None if sys.platform == "win32" else getattr(fcntl, "F_FULLFSYNC", None)


# --- names ---------------------------------------------------------------------------------------


def patiently(action: Callable[[], T]) -> T:
    """`action()`, tried again for PATIENCE_S while Windows says that another process has the file:
    virus scanners, the indexer and OneDrive open what was just written. Network drives and folders
    that are synchronised refuse a moment on other systems, too. Raises the last OSError."""
    began_s = time.monotonic()
    pause_s = 0.001
    while True:
        try:
            return action()
        except OSError as e:
            if time.monotonic() - began_s > _patience_s(e):
                raise
        time.sleep(pause_s)
        pause_s = min(pause_s * 2, 0.1)


def _patience_s(error: OSError) -> float:
    """How long it is worth trying again; below 0: not at all."""
    if getattr(error, "winerror", None) in _HELD_BY_ANOTHER:
        return PATIENCE_S
    refused = isinstance(error, PermissionError) or error.errno == errno.EBUSY
    return SHORT_PATIENCE_S if refused and sys.platform != "win32" else -1


def replace(source: Path, target: Path) -> None:
    """Rename `source` to `target`, whatever was there."""
    patiently(lambda: source.replace(target))


def rename(source: Path, target: Path) -> None:
    """Rename `source` to `target`. Raises FileExistsError if there is such a file."""
    if sys.platform == "win32":
        patiently(lambda: source.rename(target))
        return
    try:  # rename(2) would replace it
        os.link(source, target)
    except OSError as e:
        if e.errno not in (errno.EPERM, *_NOT_SUPPORTED):
            raise
        target.open("xb").close()  # no hard links here (exFAT): take the name first
        replace(source, target)
    else:
        unlink(source)


def unlink(path: Path, *, missing_ok: bool = False) -> None:
    """Remove a file."""
    patiently(lambda: path.unlink(missing_ok=missing_ok))


# --- durability ----------------------------------------------------------------------------------


def sync(descriptor: int) -> None:
    """Return once the file's data and size are on the medium. After an OSError, treat what was not
    synced before as lost: a second try may report success about pages that were dropped."""
    if sys.platform == "win32":
        os.fsync(descriptor)
        return
    if _FULL_SYNC is not None:  # macOS: fsync reaches the drive's cache only
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as e:
            if e.errno not in _NOT_SUPPORTED:
                raise
        else:
            return
    getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_directory(path: Path) -> None:
    """Make created, renamed and removed names in `path` durable (Windows does so by itself)."""
    if sys.platform == "win32":
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_durably(
    path: Path, content: bytes, *, like: Path | None = None, is_secret: bool = False
) -> None:
    """Replace `path` by `content` atomically: after a crash either the old or the new is there, and
    after an error the old one. Mode and owner stay (a new file takes them from `like`), and a link
    goes on pointing there. `is_secret`: on Windows, which has no modes, it is its owner's alone."""
    path = path.resolve()
    scratch = path.with_name(path.name + ".new")
    model = path if path.exists() else like
    descriptor = os.open(scratch, _NEW, 0o666 if model is None else 0o600)  # it may hold a secret
    try:
        with os.fdopen(descriptor, "wb") as file:
            if is_secret:
                make_private(scratch)
            if model is not None:
                take_after(file.fileno(), model.stat())
            file.write(content)
            file.flush()
            sync(file.fileno())
        replace(scratch, path)
    except OSError:
        scratch.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def take_after(descriptor: int, like: os.stat_result) -> None:
    """Give an open file the owner, as far as this user may, and the mode of the one that it takes
    the place of."""
    if sys.platform == "win32":
        return
    if (like.st_uid, like.st_gid) != (os.geteuid(), os.getegid()):
        with suppress(PermissionError):  # only root gives files away
            os.fchown(descriptor, like.st_uid, like.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(like.st_mode))


# --- privacy -------------------------------------------------------------------------------------


def write_private(path: Path, content: bytes) -> None:
    """Make a new file that only its owner (on Windows administrators too) can open; whole or not at
    all, durable. Raises FileExistsError."""
    scratch = path.with_name(f".{path.name}.{os.getpid()}.new")
    descriptor = os.open(scratch, _NEW, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            make_private(scratch)
            file.write(content)
            file.flush()
            sync(file.fileno())
        rename(scratch, path)
    finally:
        unlink(scratch, missing_ok=True)
    sync_directory(path.parent)


def is_private(path: Path) -> bool:
    """Whether a secret's file is its owner's alone. If that is root, its group may read it too:
    that is how Kubernetes mounts secrets, and nobody else could change it. (PostgreSQL's rule.)"""
    if sys.platform == "win32":
        return True
    found = path.stat()
    return not found.st_mode & (0o037 if found.st_uid == 0 else 0o077)


def private_directory(path: Path) -> None:
    """Make `path`, and what leads to it, unless it is there; only its owner can look into a new
    one."""
    if not path.is_dir():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
        make_private(path)


def make_private(path: Path) -> None:
    """Shut a file or folder for everybody but its owner (and, on Windows, administrators)."""
    if sys.platform == "win32":
        _restrict(path)
    else:
        path.chmod(0o700 if path.is_dir() else 0o600)


if sys.platform == "win32":

    def _restrict(path: Path) -> None:
        """A protected list (nothing inherited): full access for owner, administrators and system,
        as os.mkdir(mode=0o700) sets it since Python 3.11.10 and 3.12.4."""
        import ctypes

        api = ctypes.WinDLL("advapi32", use_last_error=True)
        free = ctypes.WinDLL("kernel32").LocalFree
        free.argtypes = [ctypes.c_void_p]
        inherit = "OICI" if path.is_dir() else ""
        rights = "D:P" + "".join(f"(A;{inherit};FA;;;{who})" for who in ("OW", "BA", "SY"))
        made = ctypes.c_void_p()
        convert = api.ConvertStringSecurityDescriptorToSecurityDescriptorW
        if not convert(rights, 1, ctypes.byref(made), None):
            raise ctypes.WinError(ctypes.get_last_error())
        try:
            of_access, protected = 0x4, 0x8000_0000  # …_SECURITY_INFORMATION
            if not api.SetFileSecurityW(str(path), ctypes.c_uint32(of_access | protected), made):
                raise ctypes.WinError(ctypes.get_last_error())
        finally:
            free(made)


# --- locks ---------------------------------------------------------------------------------------


def try_lock(file: IO[bytes]) -> bool:
    """Take `file` for this process alone; False if another one has it. Closing the file, or the
    process's death, lets it go."""
    if sys.platform == "win32":
        import msvcrt

        file.seek(0)
        try:
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        except OSError:  # there is one reason, and several codes for it
            return False
        return True
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


class FileLock:
    """An exclusive lock on a file for as long as the block runs; waits for other holders."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        self._file = self._path.open("ab")
        if sys.platform == "win32":
            while not try_lock(self._file):
                time.sleep(0.05)
        else:
            fcntl.flock(self._file, fcntl.LOCK_EX)

    def __exit__(self, *_: object) -> None:
        self._file.close()
