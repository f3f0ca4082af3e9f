"""The record of what happened in a run, which a failure prints."""

import time
from datetime import UTC, datetime, timedelta


class Timeline:
    """A list of events. Their times are in UTC, like those in the logs of all processes."""

    def __init__(self) -> None:
        self._events: list[tuple[float, str]] = []

    def announce(self, text: str) -> None:
        """Record a main event, and print it immediately."""
        self._events.append((time.monotonic(), text))
        print(format_time(time.monotonic()), text, flush=True)

    def note(self, text: str) -> None:
        """Record a detail."""
        self._events.append((time.monotonic(), f"    {text}"))

    def __str__(self) -> str:
        return "\n".join(f"{format_time(time_s)} {text}" for time_s, text in self._events)


def format_time(monotonic_s: float) -> str:
    """Return the time of day that corresponds to a reading of the monotonic clock."""
    moment = datetime.now(UTC) - timedelta(seconds=time.monotonic() - monotonic_s)
    return moment.time().isoformat("milliseconds")
