"""Checks of the contract that all four services share, run against the queue's `main.py`."""

import pytest

from queue_support.contract_service import SERVICE
from testkit import contract

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with contract.running(SERVICE, tmp_path_factory.mktemp("contract")) as target:
        yield target


@pytest.mark.cluster
@pytest.mark.parametrize("check", contract.CHECKS, ids=contract.name)
async def test_common_contract(check, target):
    await check(target)


@pytest.mark.cluster
@pytest.mark.parametrize("check", contract.STARTUP, ids=contract.name)
async def test_start_and_stop(check, tmp_path):
    await check(SERVICE, tmp_path)


@pytest.mark.cluster
@pytest.mark.full
async def test_certificate_expiry(tmp_path):
    await contract.expiry_is_reported_until_renewal(SERVICE, tmp_path)
