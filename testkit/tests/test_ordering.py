"""Tests for the plugin that orders test files under pytest-xdist."""

from dataclasses import dataclass, field

from testkit.ordering import interleave_files


@dataclass(frozen=True)
class FakeItem:
    nodeid: str
    marks: frozenset[str] = field(default_factory=frozenset)

    def get_closest_marker(self, name: str) -> str | None:
        return name if name in self.marks else None


def make_items(name: str, count: int, *marks: str) -> list[FakeItem]:
    return [FakeItem(f"{name}.py::test_{number}", frozenset(marks)) for number in range(count)]


def test_cluster_and_cpu_files_alternate_with_simulations_first() -> None:
    unit, misc = make_items("unit", 3), make_items("other", 1)
    sim, chaos, api = (
        make_items("sim", 2, "sim"),
        make_items("chaos", 2, "cluster"),
        make_items("api", 1, "cluster"),
    )
    assert interleave_files([*unit, *chaos, *misc, *sim, *api]) == [
        *chaos,
        *sim,
        *api,
        *unit,
        *misc,
    ]


def test_files_of_one_kind_keep_their_order() -> None:
    chaos, api = make_items("chaos", 2, "cluster"), make_items("api", 3, "cluster")
    assert interleave_files([*chaos, *api]) == [*chaos, *api]
    assert interleave_files([*make_items("b", 2), *make_items("a", 1)]) == [
        *make_items("b", 2),
        *make_items("a", 1),
    ]
    assert interleave_files([]) == []
