"""The rules for a node that has started on a copy of its data directory, which may be outdated.

Such a node serves no data and starts no epoch by itself until it has compared its log with the
other node's, and has fetched the records that it lacks. A forced promotion ends that wait too. Two
nodes that have both been moved confirm each other. The same rules let a directory catch up that is
known to be outdated (see `standing.py`).

All files of an older copy agree with each other, so a node recognizes a copy by the identity of a
file (nodekit's `copy_hint.py`). A snapshot of a machine keeps that identity. The witness therefore
also rejects a claim from a log that ends before the last decided record that it has seen.
"""

from secure_store.core.replication.effects import Effects
from secure_store.core.replication.messages import Role
from secure_store.core.replication.pair import PairState, Phase, save_state

OUTDATED = "The data directory is outdated"


def start(state: PairState, effects: Effects) -> None:
    """Stop relying on the stored state."""
    state.is_unverified_copy = True
    if state.durable.role is Role.PRIMARY:
        state.confirmed = False
    else:
        # Each kind of promotion without `force` requires one of these two fields.
        save_state(state, effects, confirmed_in_step=False, handover_position=None)


def update(state: PairState) -> None:
    """End the wait once this node has every record that the other node may have acknowledged."""
    session = state.session
    if session is None:
        return
    if state.desired.role is Role.REPLICA:
        is_verified = state.desired.confirmed_in_step
    elif session.phase in (Phase.CATCHUP, Phase.LIVE):
        # A replica that has received a snapshot may have reported a longer log of an older epoch.
        is_verified = state.visible_seq >= min(session.peer_last.seq, state.last.seq)
    else:
        is_verified = session.phase is Phase.SNAPSHOT
    if is_verified:
        state.is_unverified_copy = False
