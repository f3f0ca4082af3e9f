"""The assignment of keys to members."""

from itertools import combinations, permutations

import pytest

from mesi_cache.core.members import initial_members
from mesi_cache.core.placement import Placement
from mesi_cache.core.view import View, ViewPlacement

KEYS = ["", "\x00claim", "kunci-\u00e9", *(f"key{number}" for number in range(200))]


@pytest.mark.parametrize("size", [1, 2, 3, 6, 7])
@pytest.mark.parametrize("keys", [[], KEYS[:1], KEYS])
def test_select_agrees_with_the_ranking_of_each_key(size: int, keys: list[str]) -> None:
    placement = Placement([f"node{number}" for number in range(size)])
    for name in placement.members:
        for place in range(size):
            expected = [key for key in keys if placement.ranking(key)[place] == name]
            is_at_place = {key: key in expected for key in keys}.__getitem__
            assert placement.select(is_at_place, keys) == expected


def test_every_learner_of_a_key_may_learn() -> None:
    names = ("a", "b", "c", "d")
    subsets = [subset for size in (3, 4) for subset in combinations(names, size)]
    for base, running in [(base, running) for base in subsets for running in subsets]:
        for failed in [(), *permutations(base, 1), *permutations(base, 2)]:
            view = View(1, 1, base, 2, failed, dict.fromkeys(running, 1))
            roles = ViewPlacement(initial_members(names), view).roles
            assert all(view.may_learn(name) for key in KEYS[:30] for name in roles(key)[1])
