"""Logging of cache line transitions."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from mesi_cache import explain
from mesi_cache.core.messages import Message
from mesi_cache.core.step import Transition
from mesi_cache.vendor.nodekit.observability.explain import Explainer

TRANSITIONS_PER_S = 50

# The events that are logged, and their labels.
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
    """A logger for lines such as `INVALIDATE key=city S->I from=nodeA`.

    It writes at most `TRANSITIONS_PER_S` lines per second, so that logging cannot slow down a busy
    node. At the `lecture` log level, it explains every transition and message in a sentence
    instead.
    """

    def __init__(
        self,
        publish: Callable[..., None],
        level: int = logging.INFO,
        name: Callable[[str], str] = str,
    ) -> None:
        """Initialize the logger.

        Args:
            publish: Publishes an event to `GET /events`.
            level: The log level of transitions.
            name: Maps a member name to its node ID.
        """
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
        """Publish and log one transition, unless it is an internal one."""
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
        """Explain an outgoing message. This is used only at the `lecture` log level."""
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
