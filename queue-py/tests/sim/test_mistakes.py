"""Operators' mistakes with data directories, as generated and as scripted scenarios."""

from pathlib import Path

import pytest

from queue_support.sim.mistakes import QueueAdapter
from testkit.mistakes.runner import run_scenario, run_seed
from testkit.mistakes.steps import (
    Clone,
    Harm,
    HarmFiles,
    Kill,
    Mount,
    NewCluster,
    Scenario,
    Source,
    Special,
    Start,
    TakeCopy,
    Undo,
    Write,
)
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

ALL = (0, 1, 2)
COMPRESS_OLD_SEGMENT = HarmFiles(ALL, Harm.COMPRESS, "log/segment-00000001.log")
SCRIPTS = {
    "compressed segments": (Kill(ALL), Start(ALL), COMPRESS_OLD_SEGMENT, Kill(ALL), Start(ALL)),
    "compressed anchor": (
        *(HarmFiles((2,), Harm.COMPRESS, "log/*"), Kill((1,))),
        *(Undo((2,)), Start((2,)), Write(0)),
    ),
    "another cluster": (NewCluster(), Mount((0,), Source.OTHER_CLUSTER), Start(ALL), Write(0)),
    "two missing volumes": (Kill((2,)), Write(0), Mount((0, 1), Source.EMPTY), Start(ALL)),
    "snapshot": (
        *(Kill((2,)), TakeCopy((1,)), Write(), Kill(ALL)),
        *(Mount((1,), Source.SNAPSHOT), Start((0, 1), 1), Start(ALL)),
    ),
    "clone and aborted join": (Clone(1), Special((0,), "interrupted join")),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_mistake_can_be_undone(tmp_path: Path, name: str) -> None:
    run_scenario(QueueAdapter, Scenario("three", SCRIPTS[name]), tmp_path)


@pytest.mark.parametrize("seed", seeds(2))
def test_generated_scenario(tmp_path: Path, seed: int) -> None:
    run_seed(QueueAdapter, seed, tmp_path)
