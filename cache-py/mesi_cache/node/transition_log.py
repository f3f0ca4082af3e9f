"""Logging of the state transitions of cached copies (cache lines)."""

import logging
from collections.abc import Callable

from mesi_cache.core.log_labels import redact_long_key
from mesi_cache.core.messages import Message
from mesi_cache.core.step import Transition
from mesi_cache.node import explain
from mesi_cache.vendor.nodekit.observability.explain import Explainer
from mesi_cache.vendor.nodekit.observability.logs import PacedLog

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

    It pauses while there are more than `TRANSITIONS_PER_S` transitions per second, so that logging
    cannot slow down a busy node. At the `lecture` log level, it explains every transition and peer
    message in a sentence instead.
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
        self._node_id_of = node_id_of
        log = logging.getLogger(__name__)
        self._explainer = Explainer(log, publish)
        self.explains = self._explainer.enabled
        self._log = PacedLog(log, level, TRANSITIONS_PER_S)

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
        elif self._log.admit():
            source_text = f" from={transition.caused_by}" if transition.caused_by else ""
            before = explain.mesi_letter(transition.before)
            after = "M" if label == "UPGRADE" else explain.mesi_letter(transition.after)
            key = redact_long_key(transition.key)
            note = " (only the cached copy)" if label == "EVICT" else ""
            self._log.write(f"{label} key={key} {before}->{after}{source_text}{note}")

    def log_message(self, member: str, message: Message) -> None:
        """Explain an outgoing message. This is used only at the `lecture` log level."""
        if (text := explain.describe_message(member, message, self._node_id_of)) is not None:
            self._explainer.step(text)
