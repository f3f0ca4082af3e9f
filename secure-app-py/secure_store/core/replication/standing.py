"""The effect of the data directory's state on replication.

The node compares its directory with the reports of its peer and the witness, and passes the result
to the state machine as a `Standing`. A *suspended* node serves no data, has no link, and neither
takes a lease nor claims an epoch. Only a forced promotion overrides that.
"""

from secure_store.core.replication import handover, primary, unverified_copy
from secure_store.core.replication.effects import Effects, Standing
from secure_store.core.replication.pair import PairState, abandon_pending, end_session, reject_held


def on_change(state: PairState, effects: Effects, standing: Standing) -> None:
    """Stop relying on a directory that has become doubtful, or bootstrap on one that is new."""
    previous, state.standing = state.standing, standing
    is_newly_outdated = standing.is_outdated and not previous.is_outdated
    if is_newly_outdated:
        effects.notes.append(("outdated", "another process has seen this node with later data"))
        unverified_copy.start(state, effects)
    if standing.suspension not in ("", previous.suspension) and not standing.is_outdated:
        effects.notes.append(("refused", standing.suspension))
    if standing.suspension or is_newly_outdated:
        reason = standing.suspension or unverified_copy.OUTDATED
        end_session(state, effects, reason)
        handover.on_link_lost(state, effects)
        reject_held(state, effects, reason, not_primary=False)
        abandon_pending(state, effects, reason)
    # With a witness, the node bootstraps only after the witness has reported no cluster.
    if state.can_bootstrap and not state.failover.has_witness:
        primary.bootstrap(state, effects)
