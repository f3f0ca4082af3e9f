"""Reading the file that contains a JWT."""

import os
import re
from pathlib import Path

from secure_store.vendor.nodekit.formats import encoding


def find_regular_file(file: str | os.PathLike[str]) -> Path | None:
    """Return a file's absolute path, or None if it is missing or can be read only once.

    Symbolic links stay unresolved, because Kubernetes replaces a JWT by changing a link.
    """
    path = Path(file).expanduser().absolute()
    # Unlike `Path.is_file`, this raises no error that quotes a JWT that was passed as the name.
    return path if os.path.isfile(path) else None


def read_jwt(file: str | os.PathLike[str]) -> str:
    """Return the JWT in a file, or raise `OSError` or `ValueError`."""
    if re.search(r"eyJ[\w-]+\.eyJ", os.fspath(file)):  # An `OSError` would quote the JWT.
        raise ValueError("jwt_file takes the name of a file: pass the JWT itself as jwt")
    return encoding.read_stripped(Path(file).expanduser())
