"""Replication: storing each record on both nodes, and deciding which node is the primary.

The node passes each event to `machine.step`, and carries out the returned effects. The modules up
to `commit.py` cover an ordinary write.

Read the modules in this order:

```
records.py          log records and their hash chain
messages.py         the messages between the nodes
effects.py          the interface to the node
pair.py             a node's state
machine.py          the entry points
admission.py        admitting a write
primary.py          bootstrapping and appending
log_shipping.py     sending records to the replica
replica.py          following a primary, and promotion
commit.py           when a write is decided
handshake.py        comparing the logs on a new link
handover.py         an orderly change of roles
witness.py          the witness's rules
lease.py            the primary's lease, and continuing alone
failover.py         automatic failover
step_down.py        leaving a faulty disk
standing.py         the effect of the data directory's state
unverified_copy.py  starting on a copy of a directory
safety.py           the checks of each step
```
"""
