"""The reasons that the client sends with a nack."""

from __future__ import annotations

import traceback
from pathlib import PurePath
from types import FrameType
from typing import Final

from message_queue.core.operations import MAX_REASON_CHARS

_STANDARD_LIBRARY: Final = PurePath(traceback.__file__).parent
_CLIENTS: Final = ("lock_manager", "message_queue", "mesi_cache", "secure_store")
"""The packages that are libraries even if a program imports them from a checkout."""


def reason_fields(reason: object) -> dict[str, str]:
    """Return a nack's fields for a reason, shortened and without lone surrogates."""
    text = str(reason or "")[:MAX_REASON_CHARS].encode(errors="replace").decode()
    return {"reason": text} if text else {}


def describe_failure(error: BaseException) -> str:
    """Return an exception's type and the innermost location in the application's own code.

    The exception's text and the source text are left out, because they can contain secrets. An
    exception group is described by its first exception.
    """
    frames = list(traceback.walk_tb(error.__traceback__))
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
        frames += traceback.walk_tb(error.__traceback__)
    for frame, line in reversed(frames):
        if _is_application(frame, block=frames[0][0]):
            path = "/".join(PurePath(frame.f_code.co_filename).parts[-2:])
            return f"{type(error).__name__} at {path}:{line}"
    return type(error).__name__


def _is_application(frame: FrameType, block: FrameType) -> bool:
    """Return whether a frame runs the application's code. `block` has the `with` statement."""
    # The block's package is the application, even if it is installed like a library.
    package, own = (str(item.f_globals.get("__name__")).split(".")[0] for item in (frame, block))
    # The code of a Cython module has a relative file name, so prefer the module's location.
    path = PurePath(str(frame.f_globals.get("__file__", frame.f_code.co_filename)))
    is_installed = any(
        parent.name in ("site-packages", "dist-packages") or parent == _STANDARD_LIBRARY
        for parent in path.parents
    )
    is_library = package != own and (is_installed or package in _CLIENTS)
    # Generated code, such as a dataclass's `__init__`, has a file name like "<string>".
    return frame is block or not (is_library or frame.f_code.co_filename.startswith("<"))
