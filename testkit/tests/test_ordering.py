"""Tests for the plugin that orders test files under pytest-xdist."""

from dataclasses import dataclass, field

from testkit.ordering import interleave_files


@dataclass(frozen=True)
class Stub:
    nodeid: str
    marks: frozenset[str] = field(default_factory=frozenset)

    def get_closest_marker(self, name: str) -> str | None:
        return name if name in self.marks else None


def file(name: str, count: int, *marks: str) -> list[Stub]:
    return [Stub(f"{name}.py::test_{n}", frozenset(marks)) for n in range(count)]


def test_waiting_and_computing_files_take_turns_and_simulations_come_first() -> None:
    unit, other = file("unit", 3), file("other", 1)
    sim, chaos, rows = (
        file("sim", 2, "sim"),
        file("chaos", 2, "cluster"),
        file("api", 1, "cluster"),
    )
    assert interleave_files([*unit, *chaos, *other, *sim, *rows]) == [
        *chaos,
        *sim,
        *rows,
        *unit,
        *other,
    ]


def test_one_kind_alone_keeps_its_order() -> None:
    chaos, rows = file("chaos", 2, "cluster"), file("api", 3, "cluster")
    assert interleave_files([*chaos, *rows]) == [*chaos, *rows]
    assert interleave_files([*file("b", 2), *file("a", 1)]) == [*file("b", 2), *file("a", 1)]
    assert interleave_files([]) == []
