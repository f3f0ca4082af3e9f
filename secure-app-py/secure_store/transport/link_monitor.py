"""Reporting of the reason why the two nodes are disconnected.

The cause may be a wrong address, a certificate, a clock or conflicting logs. Any component that
notices a problem sets `reason`. Brief disconnections are normal, so each reason is reported
once, and only if the nodes stay disconnected for `GRACE_PERIOD_S`. The report goes to the log, the
event stream and the audit log, where `doctor` finds it.
"""

from collections.abc import Callable

GRACE_PERIOD_S = 1.0


class LinkMonitor:
    """The source of the events `apart` (disconnected) and `linked` (reconnected).

    Use it only on the event loop. The event names and texts are released and appear in audit logs.
    """

    def __init__(self, report_event: Callable[[str, str], None]) -> None:
        self._report_event = report_event
        self._since_s: float | None = None
        self._reported: set[str] = set()
        self.reason = ""
        """The latest reason for the disconnection, or "" while the nodes are connected."""

    def tick(self, *, is_linked: bool, now_s: float) -> None:
        """Report a lasting disconnection or a recovery. The engine calls this on every tick."""
        if is_linked:
            if self._reported:
                self._report_event("linked", "the nodes reach each other")
                self._reported.clear()
            self.reason, self._since_s = "", None
        elif self.reason and self.reason not in self._reported:
            self._since_s = now_s if self._since_s is None else self._since_s
            if now_s - self._since_s >= GRACE_PERIOD_S:
                self._reported.add(self.reason)
                self._report_event("apart", self.reason)
