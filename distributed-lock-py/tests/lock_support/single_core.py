"""Helpers for testing one core of a three-node cluster, with the test acting as its peers."""

import random

from lock_manager.core.raft import (
    AppendReply,
    Configuration,
    Effects,
    Member,
    RaftConfig,
    RaftCore,
    RestoredState,
    Role,
    VoteReply,
)

MEMBERS = Configuration(tuple(Member(node_id=node) for node in (1, 2, 3)))


def make_core(node: int = 1, restored: RestoredState | None = None, **changes: object) -> RaftCore:
    """Create a core. `changes` overrides fields of its `RaftConfig`."""
    config = RaftConfig(node_id=node, bootstrap=MEMBERS, **changes)  # type: ignore[arg-type]
    return RaftCore(config, restored or RestoredState(), random.Random(7).randrange, 0)


def settle(core: RaftCore) -> list[Effects]:
    """Drain the core and complete its writes until it is idle, and return all its effects."""
    drained = []
    while core.has_effects:
        effects = core.drain()
        drained.append(effects)
        if effects.persist is not None:
            core.persisted(effects.persist.seq, core.state.now_ms)
    return drained


def make_leader(**changes: object) -> RaftCore:
    """Return node 1 as the leader, elected by node 2 and with its no-op committed."""
    core = make_core(**changes)
    core.campaign(0)
    settle(core)
    core.step(VoteReply(sender=2, to=1, term=1, granted=True, pre_vote=True), 0)
    settle(core)
    core.step(VoteReply(sender=2, to=1, term=1, granted=True), 0)
    settle(core)
    core.step(AppendReply(sender=2, to=1, term=1, success=True, match_index=1), 0)
    settle(core)
    assert core.role is Role.LEADER
    assert core.commit_index == 1
    return core
