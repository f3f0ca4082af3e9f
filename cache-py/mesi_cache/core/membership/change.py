"""One node's part in a change of the members: who hands over to whom, and when that is done.

Theory of operation. The keeper decides the next list and tells everybody. Who hears of it adopts it
durably and begins again, as if it had been restarted (machine.py): from then on it is home only of
what is its own under that list, and once the leases of its earlier life are over, what it was home
of before can change nowhere. Only then does it hand over (`sealed`). The new home asks: first for
the outcomes of changes (`Head`), so that one asked for again happens once; then it may serve, and
fetches single keys as they are asked for (`One`), while all the rest follows page by page (`Page`).
Who has everything says so to the keeper, and when all have, the keeper decides the list that ends
the change. A keeper that leaves may be gone before anybody has heard that list, so then everybody
is told and decides: only one list can follow. Every message may be lost or come twice: whoever
waits asks again.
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

# What becomes of a wish: it is so already; another change is under way; another member decides; the
# last one cannot leave.
Verdict = Literal["begun", "done", "busy", "elsewhere", "last"]


class Membership:
    """What one node knows of the members."""

    def __init__(
        self, me: str, members: Members, resend_ms: float, taken: Iterable[str] = ()
    ) -> None:
        """`taken`: who had handed over everything under this list, before a restart."""
        self.me = me
        self._resend_ms = resend_ms
        self._ask_at_ms = 0.0
        self._begin(members, taken)

    def _begin(self, members: Members, taken: Iterable[str]) -> None:
        self.members = members
        self._before = Placement(list(members.before)) if members.before else None
        # Who still has something of ours, and after which key it continues (None: the head first).
        self._waited_for: dict[str, str | None] = {
            name: None for name in members.sources(self.me) if name not in {*taken}
        }
        self._storing: set[str] = set()  # whose page is being stored here
        self._fetching: dict[str, float] = {}  # single keys that are asked for: since when
        self._complete = {self.me} if not self._waited_for else set[str]()  # as reported here

    def join(self, step: Step, name: str, url: str) -> Verdict:
        """`name`, who is at `url`, wants to be a member."""
        members = self.members
        if name in members.names:
            return "done"
        if members.before or members.keeper != self.me:
            return "busy" if members.before else "elsewhere"
        step.adopt = members.joined_by(name, url)
        return "begun"

    def leave(self, step: Step, *names: str, lost: bool) -> Verdict:
        """`names` are to be members no longer; `lost`: they are gone, with their data."""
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
        """It is durable. Tell everybody, also those who are no longer members."""
        everybody = {*self.members.everybody, *members.everybody}
        self._begin(members, ())
        self._ask_at_ms = step.now_ms
        for name in sorted(everybody - {self.me}):
            step.send.append((name, ListIs(members)))

    def source_of(self, key: str) -> str | None:
        """Who may have a newer record of `key` than our own main memory; None: nobody."""
        if self._before is None or not self._waited_for:
            return None
        home = self._before.home(key)
        return home if home in self._waited_for else None

    def knows_outcomes_of(self, source: str) -> bool:
        """Has its head arrived? Before that, no key of it may be touched here."""
        return self._waited_for.get(source, "") is not None

    @property
    def waited_for(self) -> tuple[str, ...]:
        """Who has not handed over everything yet."""
        return tuple(self._waited_for)

    def fetch(self, step: Step, key: str) -> str:
        """Ask for one key that our main memory has not got. Returns why it cannot be had, if so."""
        source = self.source_of(key)
        if source is None or not self.knows_outcomes_of(source):
            return f"{source} has not begun to hand over what it was home of"
        self._fetching[key] = step.now_ms
        step.send.append((source, TakeOne(self.members.version, key)))
        return ""

    def fetched(self, one: One) -> bool:
        """Was it asked for?"""
        return one.version == self.members.version and self._fetching.pop(one.key, None) is not None

    # --- messages -----------------------------------------------------------------------------

    def compare(self, step: Step, source: str) -> None:
        """`source` believes something else about the members."""
        step.send.append((source, ListIs(self.members)))

    def on_list(self, step: Step, source: str, members: Members) -> None:
        if members.version > self.members.version:
            if step.adopt is None or members.version > step.adopt.version:
                step.adopt = members
        elif members.version < self.members.version:
            step.send.append((source, ListIs(self.members)))

    def on_head(self, step: Step, source: str, head: Head) -> bool:
        """False: it is not (or no longer) waited for."""
        expected = head.version == self.members.version and not self.knows_outcomes_of(source)
        if expected:
            self._waited_for[source] = ""
            self._ask(step, source)
        return expected

    def on_page(self, step: Step, source: str, page: Page) -> None:
        if (
            page.version == self.members.version
            and self._waited_for.get(source) == page.after
            and source not in self._storing
        ):
            self._storing.add(source)
            step.take_over.append((source, page))

    def page_stored(self, step: Step, source: str, page: Page) -> None:
        """What it says is durable here (and, after its last page, that there is no more)."""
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
        """`source` has everything that is its own now."""
        members = self.members
        if done.version < members.version:
            step.send.append((source, ListIs(members)))
        if done.version != members.version or not members.before:
            return
        self._complete.add(source)
        if self._complete >= {*members.names}:
            self.on_list(step, self.me, members.settled())

    # --- time ---------------------------------------------------------------------------------

    def tick(self, step: Step, patience_ms: float) -> list[str]:
        """Ask again. Returns the keys that were asked for in vain for `patience_ms`."""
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
            step.send.append((members.keeper, ListIs(members)))  # is it over?
        elif not self._waited_for:
            self._report(step)
        if members.keeper == self.me:
            for name in members.everybody:
                if name not in self._complete and name != self.me:
                    step.send.append((name, ListIs(members)))
        return late

    def next_tick_ms(self) -> float:
        return self._ask_at_ms if self.members.before else NEVER

    def _ask(self, step: Step, source: str) -> None:
        after, version = self._waited_for[source], self.members.version
        ask = TakeHead(version) if after is None else TakePage(version, after)
        step.send.append((source, ask))

    def _report(self, step: Step) -> None:
        members = self.members
        for name in (members.keeper,) if members.keeper in members.names else members.everybody:
            step.send.append((name, HandedOver(members.version)))
