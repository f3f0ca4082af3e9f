"""Fixtures for the lock state machine tests."""

import pytest

from lock_support.machine_driver import MachineDriver


@pytest.fixture
def locks() -> MachineDriver:
    """Return a driver for a new state machine in which a leader has started."""
    driver = MachineDriver()
    driver.change_leader()
    return driver
