"""Reporting of whether the pair is ready to fail over automatically."""

from collections.abc import Callable

from secure_store.core.replication.failover import unready_reason
from secure_store.core.replication.pair import PairState
from secure_store.transport.witness_link import WitnessLink

CANNOT_FAIL_OVER = "The pair cannot fail over"
GRACE_PERIOD_MS = 2_000  # A pair is briefly unready after every start and every failover.


class FailoverMonitor:
    """The source of `witness` in the node's status, and of the events about failover readiness."""

    def __init__(
        self, state: PairState, link: WitnessLink, report_event: Callable[[str, str], None]
    ) -> None:
        self._state = state
        self._link = link
        self._report_event = report_event
        self._reported: str | None = None
        self._reason = ""
        self._since_ms = 0

    def unready_reason(self, now_ms: int) -> str:
        """Return why the loss of the primary would not cause a failover, or "" if it would."""
        if self._state.failover.recent_verdict(now_ms) is None and self._link.failure:
            return f"cannot reach the witness {self._link.url}: {self._link.failure}"
        reason = unready_reason(self._state, now_ms)
        return reason or ("" if self._link.is_connected else "the witness does not respond")

    def readiness_warnings(self, now_ms: int) -> list[str]:
        """Return the warning for `GET /readyz`. That route needs no token, so it omits details."""
        if not self.unready_reason(now_ms):
            return []
        is_reachable = self._state.failover.recent_verdict(now_ms) is not None
        cause = "" if is_reachable else ", because this node cannot reach the witness"
        return [f"{CANNOT_FAIL_OVER}{cause}. See witness.reason in /status."]

    def status(self, now_ms: int) -> dict[str, object]:
        """Return the fields that `api.reference.responses.WitnessStatus` describes."""
        reason = self.unready_reason(now_ms)
        return {
            "url": self._link.url,
            "reachable": self._state.failover.recent_verdict(now_ms) is not None,
            "failover_ready": not reason,
            "reason": reason or None,
        }

    def tick(self, now_ms: int) -> None:
        """Report that the pair has become ready, or has been unready for the grace period."""
        reason = self.unready_reason(now_ms)
        if reason != self._reason:
            self._reason, self._since_ms = reason, now_ms
        if reason == self._reported or (reason and now_ms - self._since_ms < GRACE_PERIOD_MS):
            return
        self._reported = reason
        if reason:
            self._report_event("failover_unready", reason)
        else:
            self._report_event("failover_ready", "the replica will take over if the primary fails")
