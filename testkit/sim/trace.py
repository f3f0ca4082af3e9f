"""The most recent events of a run, stored unformatted so that passing runs stay fast."""

import zlib
from collections import deque
from collections.abc import Callable
from typing import Any

type Event = tuple[int, str, tuple[Any, ...]]  # (time in microseconds, kind, details)


def render(event: Event) -> str:
    """Format an event as one line with its time in milliseconds, its kind and its details."""
    at_us, kind, details = event
    text = " ".join(detail if isinstance(detail, str) else repr(detail) for detail in details)
    return f"{at_us / 1000:12.3f} {kind:<10} {text}"


class Trace:
    """A ring buffer of events.

    If `verbose` is true, each event is printed immediately. If `fingerprint` is true, the trace
    maintains a checksum of all events.
    """

    __slots__ = ("_checksum", "_ring", "fingerprinting", "tap", "verbose")

    def __init__(
        self, capacity: int = 120, *, verbose: bool = False, fingerprint: bool = False
    ) -> None:
        self._ring: deque[Event] = deque(maxlen=capacity)
        self._checksum = 0
        self.verbose = verbose
        self.fingerprinting = fingerprint
        self.tap: Callable[[Event], None] | None = None  # Called with every event.

    def add(self, at_us: int, kind: str, *details: Any) -> None:
        """Record an event."""
        event = (at_us, kind, details)
        self._ring.append(event)
        if self.tap is not None:
            self.tap(event)
        if self.verbose or self.fingerprinting:
            line = render(event)
            if self.verbose:
                print(line, flush=True)
            if self.fingerprinting:
                self._checksum = zlib.crc32(line.encode(), self._checksum)

    @property
    def fingerprint(self) -> int:
        """The checksum of all events so far, or 0 if fingerprinting is disabled."""
        return self._checksum

    def tail(self) -> str:
        """Format the buffered events, one per line."""
        return "\n".join(render(event) for event in self._ring)
