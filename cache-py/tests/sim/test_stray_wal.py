"""A WAL that returns after the running nodes have rewritten their databases."""

import pytest

from cache_support.mistakes import CacheAdapter
from testkit.mistakes.runner import run_scenario
from testkit.mistakes.steps import Harm, HarmFiles, Scenario, Start, Undo, Write

pytestmark = [pytest.mark.sim, pytest.mark.full]


@pytest.mark.parametrize(("layout", "nodes"), [("one", (0,)), ("three", (0, 1, 2))])
def test_old_wal_does_not_damage_a_later_database(tmp_path, layout, nodes):
    steps = (HarmFiles(nodes, Harm.COMPRESS, "*-wal"), Write(), Undo(nodes), Start(nodes), Write())
    run_scenario(CacheAdapter, Scenario(layout, steps), tmp_path)
