"""The comparison of the measured growth with the needed one, and its table."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from testkit.bench.report import format_header, format_number, format_row
from testkit.bench.wide.table import FACTOR, Axis
from testkit.bench.wide.usage import Usage

MAX_EXCESS: Final = 1.5  # A higher excess is beyond the noise.
# These amounts are added to both sides of a ratio, so that a negligible cost has no large excess.
CPU_NOISE_S: Final = 0.2e-3
MEMORY_NOISE_BYTES: Final = 256 << 10
WAITING_SHARE: Final = 0.05  # One side's timers add noise for as long as the other side works.
MIN_LINEAR_SHARE: Final = 0.3
# The other interfaces have clients of other projects, whose growth is shown but does not count.
OWN_CLIENTS: Final = ("asyncio", "blocking", "near", "django", "command")
COLUMNS: Final = (
    "Excess",
    "Row",
    "Interface",
    "Axis",
    "Need",
    "Node CPU, ms",
    "Client CPU, ms",
    "Node memory, KiB",
    "Client memory, KiB",
)


def compute_linear_cpu_s(cpu_s: Sequence[float], usual: int) -> float:
    """Return the CPU time that linear growth would take at `FACTOR` times the usual quantity.

    The time for a quantity of 1 is the fixed part, which would otherwise hide faster growth.

    Args:
        cpu_s: The measured times, starting with those for 1 and for the usual quantity.
        usual: The usual quantity, which is at least 2.
    """
    # The difference of two similar times is mostly noise, so it has a lower bound.
    increase_s = max(cpu_s[1] - cpu_s[0], MIN_LINEAR_SHARE * cpu_s[1])
    return cpu_s[1] + increase_s / (usual - 1) * (FACTOR - 1) * usual


@dataclass(frozen=True, slots=True)
class Growth:
    """The costs of one row through one interface, along one axis.

    Attributes:
        row: The names of the service and the row.
        usual: The usual quantity on the axis.
        cpu_s: The CPU time of a call at the usual quantity and at `FACTOR` times as much. For a
            linear need, the time at a quantity of 1 comes first.
        memory_bytes: The peak memory of a call at the last two of those quantities.
    """

    row: str
    interface: str
    axis: Axis
    usual: int
    cpu_s: Sequence[Usage]
    memory_bytes: Sequence[Usage]

    @property
    def is_linear(self) -> bool:
        return len(self.cpu_s) > 2

    def _figures(self) -> Iterator[tuple[float, float, float]]:
        """Yield the two costs of each column in its unit, and its excess."""
        counts = True, self.interface in OWN_CLIENTS  # For the node and for the client.
        sides = zip(zip(*self.cpu_s, strict=True), reversed(self.cpu_s[-1]), counts, strict=True)
        for cpu_s, other_side_s, does_count in sides:
            needed_s = compute_linear_cpu_s(cpu_s, self.usual) if self.is_linear else cpu_s[0]
            noise_s = CPU_NOISE_S + WAITING_SHARE * other_side_s
            excess = (cpu_s[-1] + noise_s) / (needed_s + noise_s)
            yield cpu_s[-2] * 1e3, cpu_s[-1] * 1e3, excess * does_count
        # A peak is not the sum of a fixed and a variable part, so the first cannot be subtracted.
        for usual, large, does_count in zip(*self.memory_bytes, counts, strict=True):
            needed = usual * FACTOR if self.is_linear else usual
            excess = (large + MEMORY_NOISE_BYTES) / (needed + MEMORY_NOISE_BYTES)
            yield usual / 1024, large / 1024, excess * does_count

    @property
    def excess(self) -> float:
        """The highest excess of the four figures."""
        return max(excess for _, _, excess in self._figures())

    def format(self) -> str:
        """Return the line of the table. Each figure that exceeds its need is marked."""
        cells = [
            _mark(f"{self.excess:.1f}", self.excess),
            self.row,
            self.interface,
            f"{self.axis.value} {self.usual:,}",
            "linear" if self.is_linear else "constant",
        ]
        for usual, large, excess in self._figures():
            cells.append(_mark(f"{format_number(usual)} → {format_number(large)}", excess))
        return format_row(cells)


def _mark(text: str, excess: float) -> str:
    return f"**{text}**" if excess > MAX_EXCESS else text


def format_table(growths: Iterable[Growth]) -> str:
    """Return the Markdown table, with the highest excess first."""
    ranking = sorted(growths, key=lambda growth: growth.excess, reverse=True)
    return "\n".join([format_header(COLUMNS), *(growth.format() for growth in ranking)])
