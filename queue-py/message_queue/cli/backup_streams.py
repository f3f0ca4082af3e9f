"""The destinations of a backup and the sources of a restore: files, pipes and standard streams."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from message_queue.vendor.nodekit.system import files

STANDARD_STREAM: Final = "-"


def is_standard_output(name: str) -> bool:
    """Return whether a command's argument names standard output."""
    return name in (STANDARD_STREAM, "/dev/stdout")


def is_pipe(name: str) -> bool:
    """Return whether a destination is written in place, because it is no file of its own."""
    return is_standard_output(name) or Path(name).is_fifo()


def open_destination(name: str) -> AbstractContextManager[BinaryIO]:
    """Open the destination of a backup. A file appears only if the block succeeds."""
    if is_standard_output(name):
        # The stream is separate from `sys.stdout`, which would be flushed again at exit.
        return open(sys.stdout.fileno(), "wb", closefd=False)
    if is_pipe(name):
        return Path(name).open("wb")
    return _replace_when_complete(Path(name))


@contextmanager
def _replace_when_complete(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that only its owner can read, and rename it if the block succeeds."""
    descriptor, name = tempfile.mkstemp(".partial", f"{path.name}.", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            files.sync(descriptor)
        files.replace(Path(name), path)
        files.sync_directory(path.parent)
    finally:
        Path(name).unlink(missing_ok=True)


@contextmanager
def open_source(name: str) -> Iterator[BinaryIO]:
    """Open a backup for repeated reading. A pipe is first copied to an unnamed temporary file."""
    with ExitStack() as stack:
        if name == STANDARD_STREAM:
            source = sys.stdin.buffer
        else:
            source = stack.enter_context(Path(name).open("rb"))
        if name != STANDARD_STREAM and Path(name).is_file():
            yield source
            return
        copy = stack.enter_context(tempfile.TemporaryFile())
        shutil.copyfileobj(source, copy)
        yield copy
