"""One view of directories and archives, with limits on how much is unpacked.

An archive's member is never written to disk under its own name, so that name cannot overwrite a
file.
"""

import bz2
import gzip
import lzma
import re
import tarfile
import tempfile
import unicodedata
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Final, Protocol

MEGABYTE: Final = 1_000_000
ARCHIVE_SUFFIX: Final = re.compile(
    r"\.(zip|rar|7z|tgz|tbz2?|txz|tar(\s?\(\d+\))?(\.(gz|bz2|xz|zst))?)$", re.IGNORECASE
)
# zipfile raises RuntimeError for a password or an unknown compression method, and ValueError for
# some corrupt headers.
_READ_ERRORS: Final = (
    OSError,
    EOFError,
    RuntimeError,
    ValueError,
    zipfile.BadZipFile,
    tarfile.TarError,
    zlib.error,
    lzma.LZMAError,
)
_SYSTEM_NAMES: Final = {"__macosx", "__pycache__", "desktop.ini", "thumbs.db", "site-packages"}
_UTF8_FLAG: Final = 0x800


class SubmissionError(Exception):
    """A submission, or a part of it, cannot be used. The message starts with "it"."""


class LimitError(SubmissionError):
    """A submission has too many files or bytes, so its remaining files are not read."""


class Readable(Protocol):
    """A stream of bytes."""

    def read(self, size: int, /) -> bytes:
        """Return up to `size` bytes."""


@dataclass(frozen=True, slots=True)
class File:
    """A file on disk or in an open archive."""

    name: str
    open: Callable[[], AbstractContextManager[Readable]]

    @property
    def is_archive(self) -> bool:
        """Whether the name is that of an archive, including one in an unsupported format."""
        return bool(ARCHIVE_SUFFIX.search(self.name))


@dataclass(frozen=True, slots=True)
class Folder:
    """A directory on disk or in an open archive."""

    name: str
    scan: Callable[[], Sequence[Entry]]
    is_link: bool = False


type Entry = File | Folder
type _Member = tuple[Sequence[str], Callable[[], AbstractContextManager[Readable]]]


class Budget:
    """The number of files that may be listed, and of bytes that may be read."""

    def __init__(self, max_files: int, max_bytes: int) -> None:
        self._max_files, self._max_bytes = max_files, max_bytes
        self._file_count = self._byte_count = 0

    def spend(self, *, file_count: int = 0, byte_count: int = 0) -> None:
        """Count files and bytes, and raise `LimitError` if either exceeds its limit."""
        self._file_count += file_count
        self._byte_count += byte_count
        if self._file_count > self._max_files:
            raise LimitError(f"it exceeds the limit of {self._max_files:,} files")
        if self._byte_count > self._max_bytes:
            raise LimitError(f"it exceeds the limit of {self._max_bytes / MEGABYTE:,g} MB")


@contextmanager
def reading() -> Iterator[None]:
    """Convert the errors of unreadable files and corrupt archives to `SubmissionError`."""
    try:
        yield
    except _READ_ERRORS as error:
        is_encrypted = isinstance(error, RuntimeError) and "password" in str(error)
        reason = "it needs a password" if is_encrypted else f"it cannot be read: {error}"
        raise SubmissionError(reason) from error


def is_system_name(name: str) -> bool:
    """Return whether an operating system or a tool created the entry. Labs are in `.run`."""
    return (name.startswith(".") and name != ".run") or name.lower() in _SYSTEM_NAMES


def _normalize(name: str) -> str:
    return unicodedata.normalize("NFC", name)  # macOS stores "é" as two characters.


def find_entry(path: Path) -> Entry:
    """Return the entry for a path on disk."""
    name = _normalize(path.name)
    if path.is_dir():
        return Folder(name, partial(_scan_directory, path), path.is_symlink())
    return File(name, partial(_open_regular_file, path))


def _scan_directory(path: Path) -> list[Entry]:
    with reading():
        return [
            find_entry(each) for each in sorted(path.iterdir()) if not is_system_name(each.name)
        ]


def _open_regular_file(path: Path) -> IO[bytes]:
    if not path.is_file():  # Opening a named pipe would block.
        raise SubmissionError("it is not a regular file")
    return path.open("rb")


def _build_tree(members: Sequence[_Member]) -> list[Entry]:
    """Return the top level of an archive. Members with the same name remain separate files."""
    entries: list[Entry] = []
    folders: dict[str, list[_Member]] = {}
    for parts, open_member in members:
        if len(parts) == 1:
            entries.append(File(parts[0], open_member))
        elif parts:
            folders.setdefault(parts[0], []).append((parts[1:], open_member))
    entries += [Folder(name, partial(_build_tree, rest)) for name, rest in folders.items()]
    return sorted(
        (entry for entry in entries if not is_system_name(entry.name)), key=lambda entry: entry.name
    )


def _split_path(path: str) -> list[str]:
    # Windows PowerShell's Compress-Archive writes backslashes.
    return [part for part in re.split(r"[/\\]", _normalize(path)) if part not in ("", ".", "..")]


def _decode_zip_name(member: zipfile.ZipInfo) -> str:
    """Return a member's name. macOS writes UTF-8 without setting the flag that declares it."""
    if member.flag_bits & _UTF8_FLAG:
        return member.filename
    try:
        return member.filename.encode("cp437").decode("utf-8")
    except UnicodeError:
        return member.filename


def _list_zip(archive: zipfile.ZipFile, budget: Budget) -> Iterator[_Member]:
    budget.spend(file_count=len(archive.infolist()))
    for member in archive.infolist():
        name = _decode_zip_name(member)
        # A placeholder keeps an empty directory, so that its student still gets a row.
        parts = _split_path(f"{name}.empty" if name.endswith(("/", "\\")) else name)
        yield parts, partial(archive.open, member)


def _list_tar(archive: tarfile.TarFile, budget: Budget) -> Iterator[_Member]:
    def open_member(member: tarfile.TarInfo) -> IO[bytes]:
        if not member.isfile() or (stream := archive.extractfile(member)) is None:
            raise SubmissionError("it is not a regular file")
        return stream

    for member in archive:
        budget.spend(file_count=1)
        name = f"{member.name}/.empty" if member.isdir() else member.name
        yield _split_path(name), partial(open_member, member)


def _copy_to_temporary_file(source: Readable, budget: Budget, stack: ExitStack) -> IO[bytes]:
    """Return a seekable copy. Count the bytes, because a header's size can be wrong."""
    copy = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
    while chunk := source.read(MEGABYTE):
        budget.spend(byte_count=len(chunk))
        copy.write(chunk)
    copy.seek(0)
    return copy


def _list_archive(file: File, budget: Budget, stack: ExitStack) -> list[_Member]:
    """Detect the format from the content, because students rename RAR files to .zip."""
    with file.open() as source:
        stream = _copy_to_temporary_file(source, budget, stack)
    header = stream.read(8)
    stream.seek(0)
    is_zip = header.startswith(b"PK")
    if header.startswith((b"Rar!", b"7z\xbc\xaf")) or (
        not is_zip and file.name.lower().endswith((".rar", ".7z", ".zst"))
    ):
        raise SubmissionError(
            "it has an unsupported archive format. Extract it yourself, or ask for a ZIP file"
        )
    decompressors: dict[bytes, Callable[[IO[bytes]], Readable]] = {
        b"\x1f\x8b": gzip.open,
        b"BZh": bz2.open,
        b"\xfd7zXZ": lzma.open,
    }
    for signature, decompress in decompressors.items():
        if header.startswith(signature):
            stream = _copy_to_temporary_file(decompress(stream), budget, stack)
            break
    else:
        if is_zip or file.name.lower().endswith(".zip"):
            return list(_list_zip(stack.enter_context(zipfile.ZipFile(stream)), budget))
    return list(_list_tar(stack.enter_context(tarfile.TarFile(fileobj=stream)), budget))


@contextmanager
def open_container(entry: Entry, budget: Budget) -> Iterator[Sequence[Entry]]:
    """Provide the entries of a folder or an archive. An archive's entries expire with the block.

    Raises:
        SubmissionError: The entry cannot be read, or exceeds the budget.
    """
    with ExitStack() as stack:
        with reading():
            entries = (
                entry.scan()
                if isinstance(entry, Folder)
                else _build_tree(_list_archive(entry, budget, stack))
            )
        yield entries
