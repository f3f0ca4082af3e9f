"""The copying of keys to their learners, in a view that is not settled.

`core/view.py` defines the terms. The copy starts again in each view, and has these steps:

1. The learner deletes every key of which it is not a holder, because its record may be outdated.
2. It requests the outcomes of operations from each home. From then on, that home sends the learner
   each new write, and waits for its confirmation.
3. It requests the home's records page by page. A record that arrived as a write is at least as
   new as the one in a page, and takes precedence.
4. It reports completion. A page can contain a write whose outcome is still in flight, so the home
   also waits until the learner has confirmed the writes that it had logged by then.

A member that cannot be a learner reports completion without waiting for its own deletions.

Outcomes move with their key, so a retry after a failover is not applied twice. They are also
deleted with their key, so a write that only a failed home logged is not reported as done.
"""

from mesi_cache.core.outcome_pages import OutcomeTransfers
from mesi_cache.core.replication.shipping import LogShipper
from mesi_cache.core.replication_messages import CopyComplete, CopyOutcomes, CopyPage, CopyRequest
from mesi_cache.core.step import Step
from mesi_cache.core.view import View


class KeyCopy:
    """One member's progress in one view, both as a learner and as a home."""

    def __init__(self, me: str, members_version: int, view: View, resend_ms: float) -> None:
        self._me = me
        self._members_version = members_version
        self._view = view
        self._resend_ms = resend_ms
        # Homes that still have pages for this member, each with the cursor of its next page. The
        # cursor is None until the home's outcomes have arrived, and "" for the first page.
        self._cursors: dict[str, str | None] = {}
        self._resend_at_ms: dict[str, float] = {}  # By home. Absent while a page is being stored.
        self._completed: dict[str, int] = {}  # Learner -> the last batch that it must confirm.
        self.has_requested_keys = False  # Whether keys or outcomes may have arrived in this view.
        self.pages_stored = 0  # In this view, from all homes. Only `/readyz` uses it.
        self.outcomes = OutcomeTransfers()

    # --- As a learner ---

    @property
    def sources(self) -> list[str]:
        """The homes from which this member has requested a page that it has not stored yet."""
        return list(self._cursors)

    def begin(self, step: Step) -> None:
        """Start to copy from every other home. A learner must have deleted its outdated keys."""
        homes = [home for home in self._view.homes if home != self._me]
        # A home reads all of its rows for each learner, even if that learner needs none of them.
        self.has_requested_keys = self._view.may_learn(self._me)
        self._cursors = dict.fromkeys(homes if self.has_requested_keys else ())
        for home in homes:
            self.request_next(step, home)

    def request_next(self, step: Step, home: str) -> None:
        """Request the next item from `home`, or report that there is none left."""
        version, number = self._members_version, self._view.number
        self._resend_at_ms[home] = step.now_ms + self._resend_ms
        if home in self._cursors:
            after = self._cursors[home]
            outcomes_after = self.outcomes.cursor(home) if after is None else None
            step.send.append((home, CopyRequest(version, number, after, outcomes_after)))
        else:
            step.send.append((home, CopyComplete(version, number)))

    def on_outcomes(self, step: Step, home: str, page: CopyOutcomes) -> bool:
        """Request what follows a page of outcomes. Return False if the page was not expected."""
        if self._cursors.get(home, "") is not None:
            return False
        if not self.outcomes.accept_page(home, page.after, page.next_cursor):
            return False
        if page.next_cursor is None:
            self._cursors[home] = ""
        self.request_next(step, home)
        return True

    def on_page(self, step: Step, home: str, page: CopyPage) -> None:
        """Schedule a page for storage if it is the next one from `home`."""
        if self._cursors.get(home) == page.after and home in self._resend_at_ms:
            del self._resend_at_ms[home]
            step.copy_in.append((home, page))

    def page_stored(self, step: Step, home: str, page: CopyPage) -> None:
        """Continue with the page after `page`."""
        self.pages_stored += 1
        if page.next_cursor is None:
            del self._cursors[home]
        else:
            self._cursors[home] = page.next_cursor
        self.request_next(step, home)

    def on_home_ready(self, step: Step, home: str) -> None:
        """Repeat a request that `home` ignored because it had not reached this view yet."""
        if home in self._resend_at_ms:
            self.request_next(step, home)

    def tick(self, step: Step) -> None:
        """Repeat the requests and reports that are overdue."""
        for home, at_ms in list(self._resend_at_ms.items()):
            if at_ms <= step.now_ms:
                self.request_next(step, home)

    # --- As a home ---

    def on_complete(self, learner: str, shipper: LogShipper) -> None:
        """Record that `learner` has stored all pages of this home."""
        self._completed.setdefault(learner, shipper.last_index)

    def is_copied(self, shipper: LogShipper) -> bool:
        """Return whether every other running member has all the keys that it needs from here."""
        return all(
            name in self._completed and shipper.has_confirmed(name, self._completed[name])
            for name in self._view.running
            if name != self._me
        )
