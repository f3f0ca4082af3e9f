"""Compare a real pair with the model in `store_support/access_model.py`.

`SIM_SEEDS` sets the number of seeds.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from secure_store.api import login
from store_support.access_comparison import OBSERVER, Comparison
from store_support.in_process_pair import in_process_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]

STEP_COUNT = 120


@pytest.mark.parametrize("seed", range(int(os.environ.get("SIM_SEEDS", "2"))))
async def test_store_agrees_with_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    # The lockout after failed logins depends on real time, which the model does not have.
    monkeypatch.setattr(login, "MAX_INVALID", STEP_COUNT)
    async with in_process_pair(tmp_path, OBSERVER.secret) as pair:
        await Comparison(pair, seed).run(STEP_COUNT)
