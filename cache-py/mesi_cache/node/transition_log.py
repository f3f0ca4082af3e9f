"""Logging of the state transitions of cached copies (cache lines)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from mesi_cache import explain
from mesi_cache.core.messages import Message
from mesi_cache.core.step import Transition
from mesi_cache.log_labels import redact_long_key
from mesi_cache.vendor.nodekit.observability.explain import Explainer

TRANSITIONS_PER_S = 50

# The events that are logged, and their labels.
_LABELS = {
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


class TransitionLogger:
    """A logger for messages such as `INVALIDATE key=city S->I from=nodeA`.

    It writes at most `TRANSITIONS_PER_S` messages per second, so that logging cannot slow down a
    busy node. At the `lecture` log level, it explains every transition and peer message in a
    sentence instead.
    """

    def __init__(
        self,
        publish: Callable[..., None],
        level: int = logging.INFO,
        node_id_of: Callable[[str], str] = str,
    ) -> None:
        """Initialize the logger.

        Args:
            publish: Publishes an event to `GET /events`.
            level: The log level of transitions.
            node_id_of: Maps a member name to its node ID.
        """
        self._publish = publish
        self._level = level
        self._node_id_of = node_id_of
        self._log = logging.getLogger("mesi_cache.transitions")
        self._explainer = Explainer(self._log, publish)
        self.explains = self._explainer.enabled
        self._window_start_s = 0.0
        self._remaining = 0
        self._skipped = 0

    def log_transition(self, transition: Transition) -> None:
        """Publish and log one transition. Skip internal transitions, which have no label."""
        label = _LABELS.get(transition.event)
        if label is None and transition.event == "store" and transition.before == "S":
            label = "UPGRADE"
        if label is None:
            return
        self._publish(
            "transition",
            word=label,
            key=transition.key,
            before=transition.before,
            after=transition.after,
        )
        if self.explains:
            if (text := explain.describe_transition(transition)) is not None:
                self._explainer.step(f"{text} ({label})")
        elif self._may_log():
            source_text = f" from={transition.caused_by}" if transition.caused_by else ""
            before = explain.mesi_letter(transition.before)
            after = "M" if label == "UPGRADE" else explain.mesi_letter(transition.after)
            key = redact_long_key(transition.key)
            self._log.log(self._level, "%s key=%s %s->%s%s", label, key, before, after, source_text)

    def log_message(self, member: str, message: Message) -> None:
        """Explain an outgoing message. This is used only at the `lecture` log level."""
        if (text := explain.describe_message(member, message, self._node_id_of)) is not None:
            self._explainer.step(text)

    def _may_log(self) -> bool:
        """Return whether the rate limit allows another message, and count the message if so."""
        if not self._log.isEnabledFor(self._level):
            return False
        now_s = time.monotonic()
        if now_s >= self._window_start_s + 1:
            if self._skipped:
                self._log.log(self._level, "… and %d more transitions", self._skipped)
            self._window_start_s, self._remaining, self._skipped = now_s, TRANSITIONS_PER_S, 0
        if self._remaining <= 0:
            self._skipped += 1
            return False
        self._remaining -= 1
        return True
