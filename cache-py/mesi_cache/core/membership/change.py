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

Any message may be lost or duplicated, so the waiting side always retries.
"""

from collections.abc import Iterable
from typing import Literal

from mesi_cache.core.membership.members import Members
from mesi_cache.core.messages import (
    HandedOver,
    Head,
    ListIs,
    One,
    Page,
    TakeHead,
    TakeOne,
    TakePage,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.step import Step

NEVER = float("inf")

# The result of a join or leave request. "done": there is nothing to change. "busy": another change
# is in progress. "elsewhere": another member decides. "last": the last member cannot leave.
Verdict = Literal["begun", "done", "busy", "elsewhere", "last"]


class Membership:
    """One node's view of the member list and of the handover in progress."""

    def __init__(
        self, me: str, members: Members, resend_ms: float, taken: Iterable[str] = ()
    ) -> None:
        """Initialize from `members`.

        `received_from` lists the handovers completed before a restart.
        """
        self.me = me
        self._resend_ms = resend_ms
        self._ask_at_ms = 0.0
        self._begin(members, taken)

    def _begin(self, members: Members, taken: Iterable[str]) -> None:
        self.members = members
        self._before = Placement(list(members.before)) if members.before else None
        # Old homes that still have keys for this node, each with the cursor of its next page. None
        # means that its outcomes have not arrived yet.
        self._waited_for: dict[str, str | None] = {
            name: None for name in members.sources(self.me) if name not in {*taken}
        }
        self._storing: set[str] = set()  # Old homes whose page is being stored.
        self._fetching: dict[str, float] = {}  # Keys requested on demand -> time of the request.
        # Members known to be done.
        self._complete = {self.me} if not self._waited_for else set[str]()

    def join(self, step: Step, name: str, url: str) -> Verdict:
        """Start adding member `name` at `url`, if this node is the coordinator."""
        members = self.members
        if name in members.names:
            return "done"
        if members.before or members.keeper != self.me:
            return "busy" if members.before else "elsewhere"
        step.adopt = members.joined_by(name, url)
        return "begun"

    def leave(self, step: Step, *names: str, lost: bool) -> Verdict:
        """Start removing `names`. If `lost` is true, they are gone and hand over nothing."""
        members = self.members
        if {*names}.isdisjoint(members.names):
            return "done"
        if members.before or members.decider(*(names if lost else ())) != self.me:
            return "busy" if members.before else "elsewhere"
        if {*names} >= {*members.names}:
            return "last"
        step.adopt = members.left_by(*names, lost=lost)
        return "begun"

    def adopt(self, step: Step, members: Members) -> None:
        """Switch to a durably stored list, and send it to all current and former members."""
        everybody = {*self.members.everybody, *members.everybody}
        self._begin(members, ())
        self._ask_at_ms = step.now_ms
        for name in sorted(everybody - {self.me}):
            step.send.append((name, ListIs(members)))

    def source_of(self, key: str) -> str | None:
        """Return the old home that may have a newer record of `key` than this node, if any."""
        if self._before is None or not self._waited_for:
            return None
        home = self._before.home(key)
        return home if home in self._waited_for else None

    def knows_outcomes_of(self, source: str) -> bool:
        """Return whether `source` has sent its outcomes. Its keys cannot be served until then."""
        return self._waited_for.get(source, "") is not None

    @property
    def waited_for(self) -> tuple[str, ...]:
        """The old homes that have not finished their handover to this node."""
        return tuple(self._waited_for)

    def fetch(self, step: Step, key: str) -> str:
        """Request one key from its old home. Return an error message, or "" if it was requested."""
        source = self.source_of(key)
        if source is None or not self.knows_outcomes_of(source):
            return f"{source} has not started to hand over its keys"
        self._fetching[key] = step.now_ms
        step.send.append((source, TakeOne(self.members.version, key)))
        return ""

    def fetched(self, one: One) -> bool:
        """Mark a key as fetched. Return False if the response was not expected."""
        return one.version == self.members.version and self._fetching.pop(one.key, None) is not None

    # --- Messages ---

    def compare(self, step: Step, source: str) -> None:
        """Send the current member list to `source`, which appears to have a different one."""
        step.send.append((source, ListIs(self.members)))

    def on_list(self, step: Step, source: str, members: Members) -> None:
        """Adopt a newer member list, or reply to an older one with the current list."""
        if members.version > self.members.version:
            if step.adopt is None or members.version > step.adopt.version:
                step.adopt = members
        elif members.version < self.members.version:
            step.send.append((source, ListIs(self.members)))

    def on_head(self, step: Step, source: str, head: Head) -> bool:
        """Start requesting pages from `source`. Return False if the response was not expected."""
        expected = head.version == self.members.version and not self.knows_outcomes_of(source)
        if expected:
            self._waited_for[source] = ""
            self._ask(step, source)
        return expected

    def on_page(self, step: Step, source: str, page: Page) -> None:
        """Schedule a page for storage if it is the next one from `source`."""
        if (
            page.version == self.members.version
            and self._waited_for.get(source) == page.after
            and source not in self._storing
        ):
            self._storing.add(source)
            step.take_over.append((source, page))

    def page_stored(self, step: Step, source: str, page: Page) -> None:
        """Request the next page from `source`, or finish its handover after the last one."""
        if page.version != self.members.version or source not in self._waited_for:
            return
        self._storing.discard(source)
        if page.next is not None:
            self._waited_for[source] = page.next
            self._ask(step, source)
            return
        del self._waited_for[source]
        here = [key for key in self._fetching if self.source_of(key) is None]
        for key in here:
            del self._fetching[key]
        step.load += here
        if not self._waited_for:
            self._report(step)

    def on_handed_over(self, step: Step, source: str, done: HandedOver) -> None:
        """Record that `source` has all of its keys, and complete the change if it was the last."""
        members = self.members
        if done.version < members.version:
            step.send.append((source, ListIs(members)))
        if done.version != members.version or not members.before:
            return
        self._complete.add(source)
        if self._complete >= {*members.names}:
            self.on_list(step, self.me, members.settled())

    # --- Timers ---

    def tick(self, step: Step, patience_ms: float) -> list[str]:
        """Retry unanswered requests. Return the keys whose fetch has exceeded `timeout_ms`."""
        members = self.members
        if not members.before or step.now_ms < self._ask_at_ms:
            return []
        self._ask_at_ms = step.now_ms + self._resend_ms
        late = [key for key, at in self._fetching.items() if at <= step.now_ms - patience_ms]
        for key in late:
            del self._fetching[key]
        for key in self._fetching:
            source = self.source_of(key)
            if source is not None:
                step.send.append((source, TakeOne(members.version, key)))
        for source in self._waited_for:
            if source not in self._storing:
                self._ask(step, source)
        if self.me not in members.names:
            step.send.append((members.keeper, ListIs(members)))  # Poll for the final list.
        elif not self._waited_for:
            self._report(step)
        if members.keeper == self.me:
            for name in members.everybody:
                if name not in self._complete and name != self.me:
                    step.send.append((name, ListIs(members)))
        return late

    def next_tick_ms(self) -> float:
        """Return the latest time at which `tick` must be called next."""
        return self._ask_at_ms if self.members.before else NEVER

    def _ask(self, step: Step, source: str) -> None:
        after, version = self._waited_for[source], self.members.version
        ask = TakeHead(version) if after is None else TakePage(version, after)
        step.send.append((source, ask))

    def _report(self, step: Step) -> None:
        members = self.members
        for name in (members.keeper,) if members.keeper in members.names else members.everybody:
            step.send.append((name, HandedOver(members.version)))
