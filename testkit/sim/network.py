"""A simulated datagram network that delays, reorders, duplicates and drops messages.

Links are directional. The link from a to b can fail independently of the link from b to a, as it
can in the process tests, where each direction has its own proxy.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

from testkit.sim.clock import Clock

type Deliver = Callable[[str, str, Any], None]
type Predicate = Callable[[str, str, Any], bool]
type TransitEvent = Literal["sent", "lost", "arrived"]


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """The behavior of one directional link.

    Attributes:
        delay_ms: Minimum and maximum delay of a normal message.
        slow: Probability that a message is slow. A slow message can be overtaken by messages that
            are sent several round trips later.
        slow_ms: Maximum delay of a slow message.
        drop: Probability that a message is lost.
        duplicate: Probability that a message is delivered twice.
        fifo: Whether messages arrive in order, as on a TCP connection that never reconnects.
    """

    delay_ms: tuple[float, float] = (0.1, 2.0)
    slow: float = 0.02
    slow_ms: float = 50.0
    drop: float = 0.0
    duplicate: float = 0.0
    fifo: bool = False


# A link with a constant delay that delivers every message once and in order.
PERFECT = LinkSettings(delay_ms=(0.1, 0.1), slow=0.0, fifo=True)
# An unreliable link that reorders, drops and duplicates messages.
ROUGH = LinkSettings(delay_ms=(0.1, 5.0), slow=0.05, slow_ms=100.0, drop=0.02, duplicate=0.02)


class _Link:
    __slots__ = ("cut", "held", "last_arrival_us", "last_delivered", "loss", "sent", "settings")

    def __init__(self, settings: LinkSettings) -> None:
        self.settings = settings
        self.cut = False
        self.loss = 0.0  # Probability of loss during a fault, in addition to `settings.drop`.
        # The messages that wait in a blackhole, with their sequence numbers, or None.
        self.held: list[tuple[int, Any]] | None = None
        self.sent = 0  # Sequence number of the last message that was sent.
        self.last_delivered = 0  # Sequence number of the last message that was delivered.
        self.last_arrival_us = 0


class DropRule:
    """A rule that drops the messages that match `predicate`.

    The rule drops at most `times` messages, or any number if `times` is None. `hits` counts the
    messages that it has dropped so far.
    """

    __slots__ = ("hits", "predicate", "times")

    def __init__(self, predicate: Predicate, times: int | None) -> None:
        self.predicate = predicate
        self.times = times
        self.hits = 0

    def should_drop(self, source: str, target: str, message: Any) -> bool:
        """Return whether this rule drops the message, and count it if so."""
        if self.times is not None and self.hits >= self.times:
            return False
        if not self.predicate(source, target, message):
            return False
        self.hits += 1
        return True


class Network:
    """The network between the nodes of a simulation.

    Messages are passed by reference, so they must be immutable unless `wire` copies them. Pass a
    function such as `lambda m: decode(encode(m))` as `wire` to exercise the real codec.

    Attributes:
        counters: Message counts under the keys sent, delivered, dropped, duplicated, cut, held,
            reordered and targeted. `held` counts messages that entered a blackhole, and `targeted`
            counts messages dropped by a `DropRule`.
        tap: Optional callback for every message that is sent, lost or delivered. It receives the
            event, the source, the target, the sequence number on the link, and the message.
        gate: Optional callback that lets a script decide when messages travel. It receives the
            source, the target, the sequence number and the message. If it returns False, the
            message stays in flight until the script calls `forward()` or `discard()`.
    """

    def __init__(
        self,
        clock: Clock,
        rng: Random,
        names: Sequence[str],
        deliver: Deliver,
        settings: LinkSettings | None = None,
        wire: Callable[[Any], Any] | None = None,
    ) -> None:
        self.names = tuple(names)
        self.counters: Counter[str] = Counter()
        self.tap: Callable[[TransitEvent, str, str, int, Any], None] | None = None
        self.gate: Callable[[str, str, int, Any], bool] | None = None
        self._clock = clock
        self._rng = rng
        self._deliver = deliver
        self._wire = wire
        default_settings = settings or LinkSettings()
        self._links = {
            (source, target): _Link(default_settings)
            for source in self.names
            for target in self.names
        }
        self._rules: list[DropRule] = []

    # Traffic

    def send(self, source: str, target: str, message: Any) -> None:
        """Send a message. The link's settings determine whether and when it arrives."""
        link = self._links[source, target]
        link.sent += 1
        counters, rng, settings = self.counters, self._rng, link.settings
        counters["sent"] += 1
        if link.cut:
            self._record_loss("cut", source, target, link.sent, message)
            return
        if (drop := settings.drop + link.loss) and rng.random() < drop:
            self._record_loss("dropped", source, target, link.sent, message)
            return
        if self._rules and any(rule.should_drop(source, target, message) for rule in self._rules):
            self._record_loss("targeted", source, target, link.sent, message)
            return
        if self.tap is not None:
            self.tap("sent", source, target, link.sent, message)
        if self._wire is not None:
            message = self._wire(message)
        if self.gate is not None and not self.gate(source, target, link.sent, message):
            return
        self.forward(source, target, link.sent, message)
        if settings.duplicate and rng.random() < settings.duplicate:
            counters["duplicated"] += 1
            self.forward(source, target, link.sent, message)

    def _record_loss(
        self, reason: str, source: str, target: str, sequence_number: int, message: Any
    ) -> None:
        self.counters[reason] += 1
        if self.tap is not None:
            self.tap("lost", source, target, sequence_number, message)

    def discard(self, source: str, target: str, sequence_number: int, message: Any) -> None:
        """Drop a message that `gate` has stopped."""
        self._record_loss("targeted", source, target, sequence_number, message)

    def forward(self, source: str, target: str, sequence_number: int, message: Any) -> None:
        """Schedule the arrival of a message that is in flight."""
        link = self._links[source, target]
        settings, rng = link.settings, self._rng
        low, high = settings.delay_ms
        if settings.slow and rng.random() < settings.slow:
            high = settings.slow_ms
        arrival_us = self._clock.now_us + int((low + (high - low) * rng.random()) * 1000)
        if settings.fifo:
            arrival_us = max(arrival_us, link.last_arrival_us)
            link.last_arrival_us = arrival_us
        self._clock.call_at(
            arrival_us, self._arrive, source, target, link, sequence_number, message
        )

    def _arrive(
        self, source: str, target: str, link: _Link, sequence_number: int, message: Any
    ) -> None:
        # A cut also drops messages in flight, like data buffered in a connection that is reset.
        if link.cut:
            self._record_loss("cut", source, target, sequence_number, message)
            return
        if link.held is not None:
            self.counters["held"] += 1
            link.held.append((sequence_number, message))
            return
        if self.tap is not None:
            self.tap("arrived", source, target, sequence_number, message)
        self.counters["delivered"] += 1
        if sequence_number < link.last_delivered:
            self.counters["reordered"] += 1
        link.last_delivered = sequence_number
        self._deliver(source, target, message)

    # Faults

    def configure(
        self,
        settings: LinkSettings,
        sources: Iterable[str] | None = None,
        targets: Iterable[str] | None = None,
    ) -> None:
        """Apply `settings` to the links from `sources` to `targets`. None means all nodes."""
        targets = None if targets is None else tuple(targets)
        for source in self.names if sources is None else sources:
            for target in self.names if targets is None else targets:
                self._links[source, target].settings = settings

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Block the link from `source` to `target`, and the reverse link unless `one_way`."""
        self._links[source, target].cut = True
        if not one_way:
            self._links[target, source].cut = True

    def blackhole(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Hold back the messages from `source` to `target`, and the reverse unless `one_way`.

        The messages arrive when the link heals, as TCP retransmits them after silent packet loss.
        """
        for key in [(source, target)] if one_way else [(source, target), (target, source)]:
            link = self._links[key]
            link.held = link.held or []

    def lose(self, source: str, target: str, probability: float) -> None:
        """Drop each message between two nodes with this probability, until the link heals."""
        self._links[source, target].loss = self._links[target, source].loss = probability

    def heal(self, source: str, target: str) -> None:
        """Restore the links between two nodes in both directions."""
        self._restore([(source, target), (target, source)])

    def _restore(self, routes: Iterable[tuple[str, str]]) -> None:
        """Remove the faults of some links, and then deliver the messages that they held back."""
        late_arrivals = []
        for source, target in routes:
            link = self._links[source, target]
            late_arrivals += [(source, target, link, *held) for held in link.held or ()]
            link.cut, link.loss, link.held = False, 0.0, None
        for arrival in late_arrivals:
            self._arrive(*arrival)

    def isolate(self, name: str) -> None:
        """Cut all links to and from one node."""
        for other in self.names:
            if other != name:
                self.cut(name, other)

    def partition(self, *groups: Iterable[str]) -> None:
        """Allow traffic only within each group. A node that is in no group is isolated."""
        group_of = {name: number for number, group in enumerate(groups) for name in group}
        for source in self.names:
            for target in self.names:
                connected = source == target or (
                    source in group_of
                    and target in group_of
                    and group_of[source] == group_of[target]
                )
                self._links[source, target].cut = not connected

    def heal_all(self) -> None:
        """Restore all links. Link settings and drop rules remain in effect."""
        self._restore(self._links)

    def is_cut(self, source: str, target: str) -> bool:
        """Return whether the link from `source` to `target` is cut or blackholed."""
        link = self._links[source, target]
        return link.cut or link.held is not None

    def drop_if(self, predicate: Predicate, times: int | None = None) -> DropRule:
        """Drop messages for which `predicate(source, target, message)` is true.

        If `times` is given, the rule drops at most that many messages.
        """
        rule = DropRule(predicate, times)
        self._rules.append(rule)
        return rule

    def remove(self, rule: DropRule) -> None:
        """Remove a rule that `drop_if()` returned."""
        self._rules.remove(rule)
