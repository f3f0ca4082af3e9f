"""Entry point for ``make sim SERVICE=queue SEED=7``, which replays one simulation run.

testkit loads this file by path and offers every scenario that it exports.
"""

from queue_support.sim.replication import CALM, DAMAGE, FAULTS, FIVE, WIPES

__all__ = ["CALM", "DAMAGE", "FAULTS", "FIVE", "WIPES"]
