"""The check that no log contains a traceback or a secret.

Celery's own tracebacks are allowed during a failure of the queue, and in the steps that begin
within 20 s of it.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

TRACEBACK: Final = "Traceback (most recent call last)"
_OWN_FRAME: Final = re.compile(r'File ".*/(lock_manager|message_queue|mesi_cache|secure_store)/')


class LogScanner:
    """A reader that checks each complete line of a growing log once."""

    def __init__(self, secrets: Mapping[str, str]) -> None:
        self._secrets = secrets
        self._offsets: dict[Path, int] = {}

    def check(self, log: Path, *, allow_foreign_tracebacks: bool = False) -> None:
        """Check the new lines of a log.

        A foreign traceback is one that passes through none of the services' packages.
        """
        with log.open("rb") as file:
            offset = file.seek(self._offsets.get(log, 0))
            data = b"".join(file.read().rpartition(b"\n")[:2])
        self._offsets[log] = offset + len(data)
        text = data.decode(errors="replace")
        check_secrets(log, text, self._secrets)
        if TRACEBACK in text and (not allow_foreign_tracebacks or _OWN_FRAME.search(text)):
            start = max(0, text.index(TRACEBACK) - 300)
            raise AssertionError(f"{log} contains a traceback:\n{text[start : start + 6000]}")


def check_secrets(log: Path, text: str, secrets: Mapping[str, str]) -> None:
    """Require that the text of a log contains none of the secrets."""
    for secret, description in secrets.items():
        assert secret not in text, f"{log} contains {description}"
