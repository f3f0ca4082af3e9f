"""Counters for the situations that a simulation reached.

A passing suite proves nothing about elections if no election took place, so tests assert on these
counters as well.
"""

from collections import Counter


class Coverage(Counter[str]):
    """A counter of named events, which can be summed over many seeds."""

    def hit(self, name: str, count: int = 1) -> None:
        """Count an occurrence of the event `name`."""
        self[name] += count

    def require(self, name: str, at_least: int = 1) -> None:
        """Raise AssertionError unless the event `name` occurred at least `at_least` times."""
        if self[name] < at_least:
            observed = ", ".join(f"{key}={self[key]}" for key in sorted(self)) or "nothing"
            raise AssertionError(
                f"coverage: {name!r} occurred {self[name]} times, {at_least} required; observed: "
                f"{observed}"
            )

    def table(self) -> str:
        """Format the counters as one line each, sorted by name."""
        return "\n".join(f"{name:<32} {self[name]}" for name in sorted(self))
