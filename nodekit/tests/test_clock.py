"""Tests that each platform gets its clock that includes suspended time."""

import runpy
import sys
from types import SimpleNamespace

import pytest

from nodekit.system import clock

AWAKE_S, TOTAL_S = 100.0, 3700.5  # The machine has slept for about an hour.
# The `time` module of each platform. Clock IDs are replaced by the readings of those clocks.
PLATFORMS: dict[str, dict[str, object]] = {
    "linux": {"CLOCK_BOOTTIME": TOTAL_S, "CLOCK_MONOTONIC": AWAKE_S, "monotonic": lambda: AWAKE_S},
    "macos": {"CLOCK_MONOTONIC": TOTAL_S, "monotonic": lambda: AWAKE_S},
    "windows": {"monotonic": lambda: TOTAL_S},
}


@pytest.mark.parametrize("platform", PLATFORMS)
def test_clock_includes_suspended_time(platform: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        time_module = SimpleNamespace(clock_gettime=float, **PLATFORMS[platform])
        patch.setitem(sys.modules, "time", time_module)
        module = runpy.run_path(clock.__file__)
    assert module["seconds"]() == TOTAL_S
    assert module["milliseconds"]() == TOTAL_S * 1000
