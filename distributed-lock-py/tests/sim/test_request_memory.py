"""A leader frees finished requests without the garbage collector, which it runs rarely."""

import gc
from random import Random

import pytest

from lock_manager.node.pending import PendingRequest
from lock_support.simulated_service import simulate_service

pytestmark = pytest.mark.sim


def count_requests():
    return sum(type(item) is PendingRequest for item in gc.get_objects())


def test_finished_requests_are_in_no_reference_cycle(tmp_path):
    async def script(service):
        before = count_requests()
        for number in range(30):
            await service.cluster.call("/acquire", {"lock_name": str(number), "client_id": "a"})
        return count_requests() - before

    gc.disable()
    try:
        assert simulate_service(tmp_path, Random(1), script) <= 3  # Connections keep their last.
    finally:
        gc.enable()
