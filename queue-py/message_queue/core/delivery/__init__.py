"""Message delivery at a partition's leader: ordering, delays, leases, receipts and long polls.

Replication stores which messages exist. This package decides which consumer receives which message,
and keeps that state only in the leader's memory. A lease in this package is always a consumer's
lease on a message, never the leader lease of the replication package.

To save memory and time, the leader represents each message in one of three ways:

* A `MessageEntry` is one object for one message. It supports every operation.
* The `Backlog` stores one bit for each waiting plain message. A message is plain if it has no
  group, delay or TTL.
* An `InFlightBatch` is one object for consecutive plain messages that were leased together.

The last two are optimizations. Whenever they cannot support an operation, the affected messages are
converted to entries. For example, all messages that were leased to a consumer become entries when
that consumer dies. Far fewer entries than plain messages fit in memory.

The modules use these terms:

* LSN: A message's log sequence number, packed into one integer (see `ids.pack_lsn`).
* span: An inclusive range of LSNs, written (first, last).
* chunk: An aligned range of 1,024 LSNs.
* meta: The stored fields of a message other than its body (`MessageMeta`).
* run: Messages with consecutive LSNs that share one meta.
* held: Stored and not yet removed.
* settle: To ack a message or remove it for another reason.

Start with `message`, which defines the states of a message. `partition_queues` tracks those states
for all queues of a partition. `machine` connects it to replication by turning operations into
records and committed records into `results`.
"""
