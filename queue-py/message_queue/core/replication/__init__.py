"""Replication: who leads a partition, and what a majority of its replicas has stored.

Theory of operation
===================

A partition has three replicas, as a rule. A majority of them elects one as its *leader* for an
*epoch*. The leader gives each record a *seq* and sends it to the others; what a majority has on
disk is committed. Records put a message or end it (`Put`, `Ack`), or set a setting.

    client ─▶ leader: (epoch, seq) ─▶ own log ────────────────────┐
                  └─▶ Append ─▶ follower: log, sync ─▶ AppendReply ─┴▶ a majority ─▶ Committed

This is Viewstamped Replication (Liskov and Cowling, "Viewstamped Replication Revisited", 2012) in
Raft's words. It differs from both in this:

* **Records are a set, not a log.** What is held and what was ever stored says all, in any order:
  messages are acked in any order, nothing has to be compacted, and bodies stay where they lie.
* **A vote brings what the voter has.** The winner merges it by union, and its *seal* closes all
  earlier epochs: what the union does not contain is void, whoever still has it.
* **Leaders hold leases.** Followers that renewed one vote for nobody else meanwhile. So a leader
  hands out messages without asking anybody, and is never a deposed one that has not noticed.
* **A lost disk is told from a new one**, and counts again when it has copied the partition.

    here                          Raft                      Viewstamped Replication
    epoch, names its leader       term                      view number
    current_epoch                 currentTerm and votedFor  view number
    sealed                        term of the last entry    last normal view
    RequestVote, Vote             the same                  StartViewChange, DoViewChange
    Seal                          InstallSnapshot           StartView
    Append, AppendReply           AppendEntries             Prepare, PrepareOk
    RecoveryRequest               –                         Recovery
    Seal with `before`            C-old,new                 –
    LeaveJoint                    C-new                     –

Reading on
==========

    core/messages.py    what nodes say to each other and store, and what no peer may say
    state.py            what a node durably knows of a partition
    step.py             the boundary: proposals in, `Effects` out; "durable before told"
    election.py         votes, and the new leader's state out of them
    leader.py           appending and committing
    replica.py          the follower, and its ways to candidate and leader
    heartbeats.py       leases, for all partitions at once; clock.py: cluster time
    membership.py       other replicas for a partition; nodes that join and leave
    replicator.py       all partitions of a node

`core/invariants.py` says what holds at any time, and runs in every simulation.

Using it
========

    core = Replicator(config, states, restored_ms, now_ms)      # states: what the log held
    on a frame:       effects = core.receive_all(sender, incarnation, messages, now_ms)
    every 50 ms:      effects = core.tick(now_ms)
    on requests:      accepted = core.propose(partition, drafts, now_ms); accepted.effects
    always then:      log.write(effects.persist)                # when synced: core.durable(batch)
                      send(effects.send)                        # meanwhile
                      …                                         # then the rest, in order

The core is pure: no clock, no chance, no disk, no network. Time is passed in, chance is a seed.
"""

from message_queue.core.messages import plausible_ring
from message_queue.core.replication.clock import stopped_ms
from message_queue.core.replication.membership import Changed, Join, Leave
from message_queue.core.replication.replicator import Replicator
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    NEVER_MS,
    Accepted,
    AckDraft,
    Committed,
    Draft,
    Effects,
    Gained,
    Lost,
    Note,
    NotLeader,
    PutDraft,
    Read,
    ReplicationConfig,
    RunDraft,
    SetDraft,
)

__all__ = [
    "NEVER_MS",
    "Accepted",
    "AckDraft",
    "Changed",
    "Committed",
    "Draft",
    "Effects",
    "Gained",
    "Join",
    "Leave",
    "Lost",
    "NotLeader",
    "Note",
    "PartitionState",
    "PutDraft",
    "Read",
    "ReplicationConfig",
    "Replicator",
    "RunDraft",
    "SetDraft",
    "plausible_ring",
    "stopped_ms",
]
