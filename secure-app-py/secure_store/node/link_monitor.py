"""What keeps the two nodes apart: said once, at warning level, on both, where an operator looks.

Many things can: an address, a certificate, a clock, two histories. Whoever notices one says
`because`; as links come and go in ordinary life, it becomes a line only if the nodes are still
apart after PATIENCE_S. The line goes to the log, the events and the audit log, where `main.py
doctor` finds it.
"""

from __future__ import annotations

from collections.abc import Callable

PATIENCE_S = 1.0


class Apart:
    """Used on the event loop. `note(event, details)` makes the lines `apart` and `linked`."""

    def __init__(self, note: Callable[[str, str], None]) -> None:
        self._note = note
        self._since_s: float | None = None
        self._said: set[str] = set()
        self.reason = ""
        """The last one; "" while nothing is wrong."""

    def because(self, reason: str) -> None:
        self.reason = reason

    def look(self, *, is_linked: bool, now_s: float) -> None:
        """(At every tick.)"""
        if is_linked:
            if self._said:
                self._note("linked", "the nodes reach each other")
                self._said.clear()
            self.reason, self._since_s = "", None
        elif self.reason and self.reason not in self._said:
            self._since_s = now_s if self._since_s is None else self._since_s
            if now_s - self._since_s >= PATIENCE_S:
                self._said.add(self.reason)
                self._note("apart", self.reason)
