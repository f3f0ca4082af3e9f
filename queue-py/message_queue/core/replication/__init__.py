"""Replication: electing each partition's leader and storing its records on a majority.

A partition normally has three replicas. A majority of them elects a leader for one epoch. The
leader assigns each record a sequence number (seq) and sends it to the followers. A record is
committed once a majority has it on disk. Records store a message (`Put`), remove messages (`Ack`)
or change a setting (`Set`).

```
client ─▶ leader: (epoch, seq) ─▶ own log ────────────────────┐
              └▶ Append ─▶ follower: sync ─▶ AppendReply ─────┴▶ majority ─▶ Committed
```

The protocol is Viewstamped Replication (Liskov and Cowling, "Viewstamped Replication Revisited",
2012) with Raft's terminology. It differs from both in four ways:

* Records form a set instead of a log. Each record is identified by its log sequence number (LSN),
  the pair (epoch, seq). A replica's state is the LSNs that it ever stored (its context) and the
  puts among them that are not yet acked (the held puts). Messages can therefore be acked in any
  order, and bodies are never copied into a snapshot.
* A vote carries the voter's state. The winner merges the states by union and publishes the result
  as its seal, which closes all earlier epochs. A record that the seal omits is void, even if some
  replica still has it.
* Leaders hold leases. A follower that renewed a lease votes for no other node until it expires, so
  the leader can deliver messages without a round trip and still be sure that it has not been
  replaced.
* A node that lost its disk is distinguished from a new node. It counts toward a majority again
  only after it has copied the partition.

For example, node 0 leads and crashes. Node 1 holds puts A and B. Node 2 also received put C, and
an ack of put A. Node 1 wins the election with node 2's vote and merges the two states, so its seal
holds puts B and C. It fetches the body of put C, replicates the seal and starts serving. Put D,
which only node 0 stored, was never committed, so node 0 drops it when it installs the seal.

Only a replica that has kept its data is a *voter*. An empty or damaged replica becomes one by
copying the partition. If too few voters are left for a majority, an election must be *unanimous*.
So must a partition's first election, its *bootstrap*, which is why a new cluster waits for its last
node.

RabbitMQ, JetStream and Redpanda use Raft, and this repository has a Raft core in the lock manager.
The queue does not use it for these reasons:

* It saves no CPU time on the same records (`bench/consensus.py`).
* It would replace only the election, leader and follower code, about 1,500 lines.
* It would need snapshots that leave bodies in place, a log that keeps no bodies in memory, and
  truncation in the index.
* It cannot merge the surviving records when two of three disks are damaged.
* Opening the data of earlier releases needs this protocol's election anyway.

The terms of the three protocols correspond as follows:

```
This package                  Raft                      Viewstamped Replication
epoch (implies its leader)    term                      view number
current_epoch                 currentTerm and votedFor  view number
sealed                        term of the last entry    last normal view
RequestVote, Vote             the same                  StartViewChange, DoViewChange
Seal                          InstallSnapshot           StartView
Append, AppendReply           AppendEntries             Prepare, PrepareOk
RecoveryRequest               (none)                    Recovery
Seal with old_replicas        C-old,new                 (none)
LeaveJoint                    C-new                     (none)
```

Read the modules in this order:

```
core/messages.py    peer messages, log records and their validation
state.py            a node's durable state of one partition
step.py             the interface to the node: proposals and effects
election.py         voting, and building the new leader's state
leader.py           appending and committing
replica.py          the follower, and the transitions between roles
catch_up.py         copying a partition and installing its seal
heartbeats.py       leader leases for all partitions
disks.py            taking over from a node with a full or stalled disk
clock.py            cluster time
membership.py       moving partitions, joining and leaving
replicator.py       the entry point for all partitions of a node
```

`tests/queue_support/replication_invariants.py` has the invariants that every simulation checks.

The core performs no I/O. The caller passes in the time and a random seed, and carries out the
returned effects:

```
core = Replicator(config, states, restored_ms, now_ms)  # states come from the log

effects = core.receive_all(sender, incarnation, messages, now_ms)  # for each frame
effects = core.tick(now_ms)                                        # every 50 ms
_, effects = core.propose_all([(partition, drafts)], now_ms)       # for client requests

log.write(effects.persist)  # when it is synced, call core.on_durable(effects.batch, now_ms)
send(effects.send)          # then handle the other effects in the order given in step.py
```
"""

from message_queue.core.messages import is_valid_ring
from message_queue.core.replication.clock import estimate_downtime_ms
from message_queue.core.replication.membership import ChangeAccepted
from message_queue.core.replication.replicator import Replicator
from message_queue.core.replication.state import PartitionState
from message_queue.core.replication.step import (
    NEVER_MS,
    AckDraft,
    Committed,
    CoreEvent,
    Draft,
    Effects,
    LeadershipAcquired,
    LeadershipLost,
    ReadRequest,
    ReplicationConfig,
    RunDraft,
    SetDraft,
)

__all__ = [
    "NEVER_MS",
    "AckDraft",
    "ChangeAccepted",
    "Committed",
    "CoreEvent",
    "Draft",
    "Effects",
    "LeadershipAcquired",
    "LeadershipLost",
    "PartitionState",
    "ReadRequest",
    "ReplicationConfig",
    "Replicator",
    "RunDraft",
    "SetDraft",
    "estimate_downtime_ms",
    "is_valid_ring",
]
