"""The reasons that the client sends with a nack."""

import traceback
from functools import lru_cache
from pathlib import PurePath
from typing import Final

MAX_REASON_CHARS: Final = 200  # A node stores no more of a reason.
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
    packages = [str(frame.f_globals.get("__name__")).partition(".")[0] for frame, _ in frames]
    for (frame, line), package in zip(reversed(frames), reversed(packages), strict=True):
        filename = frame.f_code.co_filename
        # The code of a Cython module has a relative file name, so prefer the module's location.
        is_library = _is_library(package, str(frame.f_globals.get("__file__", filename)))
        # Generated code, such as a dataclass's `__init__`, has a file name like "<string>".
        is_generated = filename.startswith("<") and frame is not frames[0][0]
        # The first frame has the `with` block. Its package is the application, even if installed.
        if not is_generated and (package == packages[0] or not is_library):
            return f"{type(error).__name__} at {'/'.join(PurePath(filename).parts[-2:])}:{line}"
    return type(error).__name__


@lru_cache(maxsize=1024)
def _is_library(package: str, path: str) -> bool:
    """Return whether a module is a library. Without the cache, this costs more than the nack."""
    return package in _CLIENTS or any(
        parent.name in ("site-packages", "dist-packages") or parent == _STANDARD_LIBRARY
        for parent in PurePath(path).parents
    )
