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


def compute_excess(costs: Sequence[float], usual: int, noise: float) -> float:
    """Return the last of the costs, as a multiple of what the job needs for that quantity.

    Args:
        costs: The costs for the usual quantity and for `FACTOR` times as much. For a linear need,
            the cost for a quantity of 1 comes first. That is the fixed part of the cost, which
            would otherwise hide the growth of the rest.
        usual: The usual quantity, which is at least 2.
        noise: A cost that is too small to matter.
    """
    *first_cost, usual_cost, large_cost = costs
    needed = usual_cost
    if first_cost:
        # The difference of two similar costs is mostly noise, so it has a lower bound.
        increase = max(usual_cost - first_cost[0], MIN_LINEAR_SHARE * usual_cost)
        needed += increase / (usual - 1) * (FACTOR - 1) * usual
    return (large_cost + noise) / (needed + noise)


@dataclass(frozen=True, slots=True)
class Growth:
    """The costs of one row through one interface, along one axis.

    Attributes:
        row: The names of the service and the row.
        usual: The usual quantity on the axis.
        cpu_s: The CPU time of a call at each size, in the order of `compute_excess`.
        memory_bytes: The peak memory of a call, likewise.
    """

    row: str
    interface: str
    axis: Axis
    usual: int
    cpu_s: Sequence[Usage]
    memory_bytes: Sequence[Usage]

    def _figures(self) -> Iterator[tuple[Sequence[float], float, float]]:
        """Yield the costs of each column, with the factor for its unit and its excess."""
        for usages, unit, noise in (
            (self.cpu_s, 1e3, CPU_NOISE_S),
            (self.memory_bytes, 1 / 1024, MEMORY_NOISE_BYTES),
        ):
            node, client = zip(*usages, strict=True)
            yield node, unit, compute_excess(node, self.usual, noise)
            is_own = self.interface in OWN_CLIENTS
            yield client, unit, compute_excess(client, self.usual, noise) if is_own else 0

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
            "linear" if len(self.cpu_s) > 2 else "constant",
        ]
        for costs, unit, excess in self._figures():
            text = " → ".join(format_number(cost * unit) for cost in costs[-2:])
            cells.append(_mark(text, excess))
        return format_row(cells)


def _mark(text: str, excess: float) -> str:
    return f"**{text}**" if excess > MAX_EXCESS else text


def format_table(growths: Iterable[Growth]) -> str:
    """Return the Markdown table, with the highest excess first."""
    ranking = sorted(growths, key=lambda growth: growth.excess, reverse=True)
    return "\n".join([format_header(COLUMNS), *(growth.format() for growth in ranking)])
