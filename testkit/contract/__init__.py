"""Black-box checks of the behavior that all four services share.

The checks run against real processes, started from the service's main.py. Each service runs them in
its tests/test_contract.py.

Example:
    SERVICE = contract.Service(name="cache", directory=SERVICE_DIR, flags=flags, ...)

    @pytest.fixture(scope="module")
    def target(tmp_path_factory):
        with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as target:
            yield target

    @pytest.mark.parametrize("check", contract.CHECKS, ids=contract.name)
    async def test_contract(check, target):
        await check(target)

    @pytest.mark.parametrize("check", contract.STARTUP, ids=contract.name)
    async def test_startup_and_shutdown(check, tmp_path):
        await check(SERVICE, tmp_path)
"""

from collections.abc import Callable
from typing import Any, Final

from testkit.contract import documentation, fuzz, inputs, peers, requests, responses, startup
from testkit.contract.expiry import expiry_is_reported_until_renewal
from testkit.contract.service import Service, Target, running

CHECKS: Final = (
    *responses.CHECKS,
    *requests.CHECKS,
    *inputs.CHECKS,
    *documentation.CHECKS,
    *fuzz.CHECKS,
    *peers.CHECKS,
)
STARTUP: Final = (*startup.CHECKS, *peers.STARTUP)


def name(check: Callable[..., Any]) -> str:
    """Return the name of a check, for use as its pytest ID."""
    return check.__name__


__all__ = [
    "CHECKS",
    "STARTUP",
    "Service",
    "Target",
    "expiry_is_reported_until_renewal",
    "name",
    "running",
]
