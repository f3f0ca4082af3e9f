"""Compare a real pair with the model in `store_support/access_model.py`.

`SIM_SEEDS` sets the number of seeds.
"""

import pytest

from secure_store.api.credentials import login
from store_support.access_comparison import Comparison
from store_support.jwt_comparison import JwtComparison
from store_support.simulated_pair import SimulatedPair, simulated
from testkit.sim import seeds

pytestmark = [pytest.mark.sim, pytest.mark.full]

STEP_COUNT = 120
JWT_STEP_COUNT = 200


@pytest.mark.parametrize("seed", seeds(2))
@simulated(is_started=False)
async def test_store_agrees_with_the_model(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    # The delay after failed logins is not part of the model.
    monkeypatch.setattr(login, "THROTTLE_DELAY_S", 0)
    await Comparison(pair, seed).run(STEP_COUNT)


@pytest.mark.parametrize("seed", seeds(2))
@simulated(is_started=False)
async def test_jwt_login_agrees_with_the_model(pair: SimulatedPair, seed: int) -> None:
    await JwtComparison(pair, seed).run(JWT_STEP_COUNT)
