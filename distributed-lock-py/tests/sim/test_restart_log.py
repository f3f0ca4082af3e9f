"""Tests of when the peers of an absent node log a warning, in virtual time."""

import asyncio
import logging
from random import Random

import pytest

from lock_manager.vendor.nodekit.peers.connections import STARTUP_GRACE_S
from lock_manager.vendor.nodekit.peers.restarts import ABSENCE_GRACE_S
from lock_support.simulated_service import simulate_service

pytestmark = [pytest.mark.sim, pytest.mark.full]


def warning_events(caplog):
    records = [record for record in caplog.records if record.levelno >= logging.WARNING]
    return {vars(record).get("event") for record in records}


def test_stopped_leader_causes_a_warning_only_when_it_is_overdue(tmp_path, caplog):
    async def main(service):
        await asyncio.sleep(2)
        caplog.clear()
        service.leader.terminate()
        await asyncio.sleep(ABSENCE_GRACE_S - 1)
        assert not warning_events(caplog)
        await asyncio.sleep(2)
        assert "peer_unreachable" in warning_events(caplog)

    simulate_service(tmp_path, Random(0), main)


@pytest.mark.parametrize("fault", ["kill", "terminate"])
def test_restart_does_not_excuse_the_loss_of_a_second_node(tmp_path, caplog, fault):
    async def main(service):
        service.machines[0].terminate()
        await asyncio.sleep(5)
        caplog.clear()
        getattr(service.machines[1], fault)()
        await asyncio.sleep(STARTUP_GRACE_S + 1)
        assert {"peer_unreachable", "not_ready"} <= warning_events(caplog)

    simulate_service(tmp_path, Random(0), main)


def test_restart_does_not_excuse_a_crash_right_after_it(tmp_path, caplog):
    async def main(service):
        machine = service.leader
        for action in (machine.terminate, machine.start):
            action()
            await asyncio.sleep(3)
        caplog.clear()
        machine.kill()
        await asyncio.sleep(STARTUP_GRACE_S + 0.3)
        assert "peer_unreachable" in warning_events(caplog)

    simulate_service(tmp_path, Random(0), main)
