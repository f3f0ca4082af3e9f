"""The reasons that `status --safe_to_stop` gives for members that it could not reach."""

from collections.abc import Mapping
from typing import Any

from nodekit.lifecycle.safe_to_stop import Quorum, find_obstacles

NODES: list[dict[str, Any]] = [
    {"id": "a", "url": "http://a:1", "status": {}},
    {"id": "b", "url": "http://b:1", "status": {}},
    {"id": "c", "url": "http://c:1", "error": "http://c:1: connection refused"},
]


def find_majority(statuses: Mapping[str, Any]) -> list[Quorum]:
    return [Quorum("the log", statuses.keys(), 2)]


def test_rejection_names_the_unreachable_member() -> None:
    assert find_obstacles("a", NODES, find_majority) == [
        "the log needs 2 up-to-date nodes, and would have only b",
        "could not reach c at http://c:1: connection refused",
    ]


def test_unreachable_member_is_no_obstacle_by_itself() -> None:
    assert find_obstacles("c", NODES, find_majority) == []
