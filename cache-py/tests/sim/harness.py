"""The scenarios of the deterministic simulation of a whole cluster.

To replay a seed, run `make sim SERVICE=cache SEED=123`.

The simulation runs the core. It drops and reorders messages, partitions the network, simulates
power failures, pauses and kills nodes, changes the membership and lets clocks drift. It checks
`cache_support/invariants.py` after every event, and the resulting histories must be linearizable.

The scenarios with backups also check after every event that each holder of a key has every
acknowledged write, and that all valid member leases belong to one term. In `canceled_writes`,
clients cancel late writes, which must then never take effect.
"""

import msgspec

from cache_support.simulated_cluster import (
    NODES,
    CacheHarness,
    DurableHarness,
    ExpiryHarness,
    FullDiskHarness,
    MembersHarness,
)
from cache_support.simulated_failover import (
    FIVE_NODES,
    CancelingHarness,
    FailoverHarness,
    FiveNodeHarness,
    ReplicatedMembersHarness,
)
from mesi_cache.core.messages import Message
from testkit.sim import PERFECT, ROUGH, Faults, LinkSettings, Scenario

_message_decoder = msgspec.msgpack.Decoder(tuple[int, Message])


def _round_trip(message: tuple[int, Message]) -> tuple[int, Message]:
    return _message_decoder.decode(msgspec.msgpack.encode(message))


_SLOW = LinkSettings(delay_ms=(0.1, 30.0), slow=0.1, slow_ms=300.0)
_LINKS = (PERFECT, LinkSettings(), ROUGH, _SLOW)

_PAUSES_AND_PARTITIONS = Faults(
    pause=3,
    partition=2,
    isolate=2,
    one_way=3,
    blackhole=2,
    partial=2,
    loss=1,
    drift_ppm=4_000,
    max_down=1,
    every_ms=(50, 900),
    pause_ms=(20, 1_500),
    cut_ms=(20, 1_500),
)
_CRASHES = Faults(
    crash=4,
    vanish=2,
    power_cut=1,
    stop=1,
    pause=1,
    one_way=1,
    drift_ppm=4_000,
    max_down=2,
    every_ms=(50, 900),
)

_CLOCK_JUMPS = Faults(wall_jump=4, pause=1, one_way=1, isolate=1, drift_ppm=4_000, max_down=1)

# Each scenario injects faults for 2,500 ms and then runs without faults for 3,500 ms.
MEMBERS = Scenario(
    "members",
    MembersHarness.names,
    MembersHarness,
    2_500,
    3_500,
    faults=_PAUSES_AND_PARTITIONS,
    links=_LINKS,
    wire=_round_trip,
)
FULL_DISKS = Scenario(
    "full_disks",
    MembersHarness.names,
    FullDiskHarness,
    2_500,
    3_500,
    faults=_PAUSES_AND_PARTITIONS,
    links=_LINKS,
    wire=_round_trip,
)
DEADLINES = Scenario(
    "deadlines",
    NODES,
    ExpiryHarness,
    2_500,
    3_500,
    faults=_CLOCK_JUMPS,
    links=_LINKS,
    wire=_round_trip,
)
RACES = Scenario(
    "races",
    NODES,
    CacheHarness,
    2_500,
    3_500,
    faults=_PAUSES_AND_PARTITIONS,
    links=_LINKS,
    wire=_round_trip,
)
POWER = Scenario(
    "power", NODES, DurableHarness, 2_500, 3_500, faults=_CRASHES, links=_LINKS, wire=_round_trip
)

# The remaining scenarios keep a backup of each key.
_ALL_FAULTS = Faults(
    crash=3,
    vanish=1,
    stop=1,
    pause=3,
    partition=2,
    isolate=2,
    one_way=2,
    blackhole=2,
    partial=2,
    loss=1,
    drift_ppm=4_000,
    max_down=2,
    every_ms=(50, 700),
    down_ms=(5, 1_000),
    pause_ms=(20, 1_200),
    cut_ms=(20, 1_200),
)
FAILOVER = Scenario(
    "failover",
    NODES,
    FailoverHarness,
    2_500,
    5_000,
    faults=_ALL_FAULTS,
    links=_LINKS,
    wire=_round_trip,
)
CANCELED_WRITES = Scenario(
    "canceled_writes",
    NODES,
    CancelingHarness,
    2_500,
    5_000,
    faults=_ALL_FAULTS,
    links=_LINKS,
    wire=_round_trip,
)
FAILOVER_OF_FIVE = Scenario(
    "failover_of_five",
    FIVE_NODES,
    FiveNodeHarness,
    2_500,
    5_000,
    faults=_ALL_FAULTS,
    links=_LINKS,
    wire=_round_trip,
)
REPLICATED_MEMBERS = Scenario(
    "replicated_members",
    ReplicatedMembersHarness.names,
    ReplicatedMembersHarness,
    2_500,
    5_000,
    faults=_PAUSES_AND_PARTITIONS,
    links=_LINKS,
    wire=_round_trip,
)
