"""The result type that all checkers return."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from testkit.history import Operation


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking a history.

    Attributes:
        valid: Whether the history is valid, or None if the checker reached its search limit.
        reason: A description of the violation.
        window: The operations that demonstrate the violation, in order of invocation.
        counts: Statistics, such as the number of duplicates or of searched configurations.
    """

    valid: bool | None
    reason: str = ""
    window: Sequence[Operation] = ()
    counts: Mapping[str, int] = field(default_factory=dict)

    def require(self) -> Verdict:
        """Return this verdict if it is valid, and otherwise raise AssertionError with details."""
        if self.valid is not True:
            raise AssertionError(str(self))
        return self

    def __str__(self) -> str:
        label = {True: "valid", False: "INVALID", None: "GAVE UP"}[self.valid]
        lines = [f"{label}: {self.reason}" if self.reason else label]
        lines += [f"  {operation}" for operation in self.window]
        if self.counts:
            lines.append(
                "  " + " ".join(f"{name}={count}" for name, count in sorted(self.counts.items()))
            )
        return "\n".join(lines)
