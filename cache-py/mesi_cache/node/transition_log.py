"""Log lines about the lines of the cache, as a person wants to follow them."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from mesi_cache import explain
from mesi_cache.core.messages import Message
from mesi_cache.core.step import Transition
from mesi_cache.vendor.nodekit.observability.explain import Explainer

TRANSITIONS_PER_S = 50

# Which transitions a person wants to see, and under which word.
_WORDS = {
    "inv": "INVALIDATE",
    "fetch_drop": "INVALIDATE",
    "refused": "INVALIDATE",
    "lost": "INVALIDATE",
    "fetch_keep": "DOWNGRADE",
    "data_s": "FILL",
    "data_e": "FILL",
    "data_m": "MODIFY",
    "data_dead": "USE-ONCE",
    "commit": "MODIFY",
    "evict": "EVICT",
    "erased": "ERASE",
}


class Narrator:
    """Tells what happens to the lines: `INVALIDATE key=city S->I from=nodeA`.

    At most TRANSITIONS_PER_S lines a second: logging must not be what a busy node does. In a
    lecture all of them, as sentences, and what is said between nodes.
    """

    def __init__(
        self,
        publish: Callable[..., None],
        level: int = logging.INFO,
        name: Callable[[str], str] = str,
    ) -> None:
        """`publish` feeds the event stream; `name` gives a member's."""
        self._publish = publish
        self._level = level
        self._name = name
        self._log = logging.getLogger("mesi_cache.transitions")
        self._lecture = Explainer(self._log, publish)
        self.explains = self._lecture.enabled
        self._window_s = 0.0
        self._left = 0
        self._skipped = 0

    def tell(self, note: Transition) -> None:
        word = _WORDS.get(note.event)
        if word is None and note.event == "store" and note.before == "S":
            word = "UPGRADE"
        if word is None:
            return
        self._publish("transition", word=word, key=note.key, before=note.before, after=note.after)
        if self.explains:
            if (text := explain.transition(note)) is not None:
                self._lecture.step(f"{text} ({word})")
        elif self._may_log():
            came = f" from={note.origin}" if note.origin else ""
            before = explain.letter(note.before)
            after = "M" if word == "UPGRADE" else explain.letter(note.after)
            self._log.log(self._level, "%s key=%s %s->%s%s", word, note.key, before, after, came)

    def sent(self, member: str, message: Message) -> None:
        """A message leaves; only for a lecture."""
        if (text := explain.message(member, message, self._name)) is not None:
            self._lecture.step(text)

    def _may_log(self) -> bool:
        if not self._log.isEnabledFor(self._level):
            return False
        now_s = time.monotonic()
        if now_s >= self._window_s + 1:
            if self._skipped:
                self._log.log(self._level, "… and %d more transitions", self._skipped)
            self._window_s, self._left, self._skipped = now_s, TRANSITIONS_PER_S, 0
        if self._left <= 0:
            self._skipped += 1
            return False
        self._left -= 1
        return True
