"""One node's part in a membership change.

A change has these steps:

1. The coordinator decides the next member list and sends it to every node.
2. Each node stores the list durably and resets itself as if it had restarted (see `machine.py`).
   From then on, it is the home only of the keys that the new list assigns to it.
3. Once the leases of its previous epoch have expired, the keys that moved away can no longer
   change, and the node starts to respond to handover requests.
4. A new home first requests the outcomes of operations, so that retries are still deduplicated. It
   then starts serving. It fetches individual records on demand, while the rest arrive in pages.
5. A node that has received all of its keys reports to the coordinator. When all nodes have
   reported, the coordinator issues the list that completes the change.

A coordinator that is leaving may be shut down before it can send that final list. In that case the
nodes report to each other, and each derives the final list itself. This is safe because only one
list can follow.

If an operator declares a participant lost, an amended list repeats these steps without that member.
`join_backups.py` explains why that loses no write of a joining member.

Any message may be lost or duplicated, so the waiting side always retries.

Each step is durable before it is announced, so a process may crash after any step. An old home
keeps its records until the change ends. It deletes them before the next change begins, because a
key that moves back would otherwise get its outdated value.

A change needs every member that has not been declared lost. A majority would not be enough, because
the handover uses only the home's copy of each key. Unless the lost member was joining, an amendment
deletes the records that it had taken over.
"""

from collections.abc import Iterable
from typing import Literal

from mesi_cache.core.members import Members
from mesi_cache.core.messages import (
    HandoverComplete,
    MemberList,
    OutcomesRequest,
    OutcomesResponse,
    PageRequest,
    PageResponse,
    RecordRequest,
    RecordResponse,
)
from mesi_cache.core.outcome_pages import OutcomeTransfers
from mesi_cache.core.placement import Placement
from mesi_cache.core.step import NEVER, Step

# The result of a join or leave request. "begun": the change has started. "done": there is nothing
# to change. "busy": another change is in progress. "elsewhere": another member is the coordinator.
# "last": the last member cannot leave.
type ChangeResult = Literal["begun", "done", "busy", "elsewhere", "last"]


class Membership:
    """One node's view of the member list and of the handover in progress.

    Attributes:
        members: The adopted member list. It is durable, and its version only increases. Version 0
            means that this node has not joined yet.
        outcomes: The progress of the outcomes that are being sent and received in pages.
    """

    def __init__(
        self, me: str, members: Members, resend_ms: float, received_from: Iterable[str] = ()
    ) -> None:
        """Initialize from `members`.

        `received_from` lists the handovers completed before a restart.
        """
        self.me = me
        self._resend_ms = resend_ms
        self._retry_at_ms = 0.0  # When to repeat the requests and reports of a handover.
        self._set_members(members, received_from)

    def _set_members(self, members: Members, received_from: Iterable[str]) -> None:
        self.members = members
        # The homes before the change, or None if no change is in progress.
        self._old_placement = Placement(list(members.previous)) if members.previous else None
        # Old homes that still have keys for this node, each with the cursor of its next page. The
        # cursor is None until the old home's outcomes have arrived, and "" for the first page.
        self._cursors: dict[str, str | None] = {
            name: None for name in members.sources(self.me) if name not in {*received_from}
        }
        self.outcomes = OutcomeTransfers()
        self._storing: set[str] = set()  # Old homes whose page is being stored.
        self._fetching: dict[str, float] = {}  # Keys needed on demand -> start of the wait.
        # Members that are known to have received all of their keys.
        self._complete = {self.me} if not self._cursors else set[str]()

    def join(
        self, step: Step, name: str, url: str, *, has_join_backups: bool = False
    ) -> ChangeResult:
        """Start adding member `name` at `url`, if this node is the coordinator."""
        members = self.members
        if name in members.names:
            return "done"
        if members.previous or members.coordinator != self.me:
            return "busy" if members.previous else "elsewhere"
        step.adopt = members.with_member(name, url, has_join_backups=has_join_backups)
        return "begun"

    def leave(self, step: Step, *names: str, lost: bool) -> ChangeResult:
        """Start removing `names`. If `lost` is true, they are gone and hand over nothing."""
        members = self.members
        if {*names}.isdisjoint(members.names):
            return "done"
        if members.previous or members.coordinator_without(*(names if lost else ())) != self.me:
            return "busy" if members.previous else "elsewhere"
        if {*names} >= {*members.names}:
            return "last"
        step.adopt = members.without_members(*names, lost=lost)
        return "begun"

    def amend(self, step: Step, *lost: str) -> ChangeResult:
        """Continue the change without `lost`. All other participants must have adopted it."""
        members = self.members
        if {*lost} >= {*members.participants}:
            return "last"
        if members.coordinator_without(*lost) != self.me:
            return "elsewhere"
        step.adopt = members.amended(*lost)
        return "begun"

    def adopt(self, step: Step, members: Members) -> None:
        """Switch to a durably stored list, and send it to all current and former members."""
        recipients = {*self.members.participants, *members.participants}
        self._set_members(members, ())
        self._retry_at_ms = step.now_ms
        for name in sorted(recipients - {self.me}):
            step.send.append((name, MemberList(members)))

    def old_home_of(self, key: str) -> str | None:
        """Return the old home that may have a newer record of `key` than this node, if any."""
        if self._old_placement is None or not self._cursors:
            return None
        home = self._old_placement.home(key)
        return home if home in self._cursors else None

    def has_outcomes_from(self, source: str) -> bool:
        """Return whether `source` has sent its outcomes. Its keys cannot be served until then."""
        return self._cursors.get(source, "") is not None

    @property
    def pending_sources(self) -> tuple[str, ...]:
        """The old homes that have not finished their handover to this node."""
        return tuple(self._cursors)

    def fetch(self, step: Step, key: str) -> None:
        """Request one key from its old home, as soon as that home has sent its outcomes."""
        if self.old_home_of(key) is None:
            step.load.append(key)  # The handover ended while main memory looked for the key.
            return
        self._fetching[key] = step.now_ms
        self._request_records(step, [key])

    def _request_records(self, step: Step, keys: Iterable[str]) -> None:
        for key in keys:
            source = self.old_home_of(key)
            if source is not None and self.has_outcomes_from(source):
                step.send.append((source, RecordRequest(self.members.version, key)))

    def complete_fetch(self, response: RecordResponse) -> bool:
        """Mark a key as fetched. Return False if the response was not expected."""
        return (
            response.version == self.members.version
            and self._fetching.pop(response.key, None) is not None
        )

    # --- Messages ---

    def send_member_list(self, step: Step, source: str) -> None:
        """Send the current member list to `source`, which appears to have a different one."""
        step.send.append((source, MemberList(self.members)))

    def on_member_list(self, step: Step, source: str, members: Members) -> None:
        """Adopt a newer member list, or reply to an older one with the current list."""
        if members.version > self.members.version:
            if step.adopt is None or members.version > step.adopt.version:
                step.adopt = members
        elif members.version < self.members.version:
            self.send_member_list(step, source)

    def on_outcomes(self, step: Step, source: str, response: OutcomesResponse) -> bool:
        """Request what follows a page of outcomes. Return False if the page was not expected."""
        if response.version != self.members.version or self.has_outcomes_from(source):
            return False
        if not self.outcomes.accept_page(source, response.after, response.next_cursor):
            return False
        if response.next_cursor is None:
            self._cursors[source] = ""
            self._request_records(step, self._fetching)
        self._request_next(step, source)
        return True

    def on_page(self, step: Step, source: str, page: PageResponse) -> None:
        """Schedule a page for storage if it is the next one from `source`."""
        if (
            page.version == self.members.version
            and self._cursors.get(source) == page.after
            and source not in self._storing
        ):
            self._storing.add(source)
            step.take_over.append((source, page))

    def page_stored(self, step: Step, source: str, page: PageResponse) -> None:
        """Request the next page from `source`, or finish its handover after the last one."""
        if page.version != self.members.version or source not in self._cursors:
            return
        self._storing.discard(source)
        if page.next_cursor is not None:
            self._cursors[source] = page.next_cursor
            self._request_next(step, source)
            return
        del self._cursors[source]
        # Keys that were requested from `source` on demand can now be loaded locally.
        local_keys = [key for key in self._fetching if self.old_home_of(key) is None]
        for key in local_keys:
            del self._fetching[key]
        step.load += local_keys
        if not self._cursors:
            self._report_complete(step)

    def on_handover_complete(self, step: Step, source: str, report: HandoverComplete) -> None:
        """Record that `source` has all of its keys, and complete the change if it was the last."""
        members = self.members
        if report.version < members.version:
            step.send.append((source, MemberList(members)))
        if report.version != members.version or not members.previous:
            return
        self._complete.add(source)
        if self._complete >= {*members.names}:
            self.on_member_list(step, self.me, members.completed())

    # --- Timers ---

    def tick(self, step: Step, timeout_ms: float) -> list[str]:
        """Retry pending requests. Return the keys whose fetch has exceeded `timeout_ms`."""
        members = self.members
        if not members.previous or step.now_ms < self._retry_at_ms:
            return []
        self._retry_at_ms = step.now_ms + self._resend_ms
        timed_out = [
            key for key, sent_ms in self._fetching.items() if sent_ms <= step.now_ms - timeout_ms
        ]
        for key in timed_out:
            del self._fetching[key]
        self._request_records(step, self._fetching)
        for source in self._cursors:
            if source not in self._storing:
                self._request_next(step, source)
        if self.me not in members.names:
            step.send.append((members.coordinator, MemberList(members)))  # Poll for the final list.
        elif not self._cursors:
            self._report_complete(step)
        if members.coordinator == self.me:
            for name in members.participants:
                if name not in self._complete and name != self.me:
                    step.send.append((name, MemberList(members)))
        return timed_out

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        return self._retry_at_ms if self.members.previous else NEVER

    def _request_next(self, step: Step, source: str) -> None:
        """Request the outcomes from `source`, or the next page if the outcomes have arrived."""
        after, version = self._cursors[source], self.members.version
        if after is None:
            step.send.append((source, OutcomesRequest(version, self.outcomes.cursor(source))))
        else:
            step.send.append((source, PageRequest(version, after)))

    def _report_complete(self, step: Step) -> None:
        """Report this node's completed handover to the coordinator, or to all if it is leaving."""
        members = self.members
        coordinator_stays = members.coordinator in members.names
        for name in (members.coordinator,) if coordinator_stays else members.participants:
            step.send.append((name, HandoverComplete(members.version)))
