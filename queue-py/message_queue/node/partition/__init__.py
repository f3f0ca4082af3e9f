"""The work of a node for a partition that it leads.

Read the modules in this order:

```
partition_leader.py   connecting the delivery machine to clients, the disk and timers
batching.py           proposing many operations together
body_reader.py        loading bodies from memory or from the log
takeover.py           rebuilding the delivery machine after an election
reclaiming.py         freeing that machine after a handover
lease_sharing.py      sending the consumer leases to possible successors
dead_letters.py       moving messages to a dead-letter queue and back
memory_budget.py      limiting the memory for messages
purging.py            discarding the pending copies of a purged queue
queue_keeper.py       keeping the queues that subscriptions and redrive policies name
drop_reporter.py      reporting messages that were dropped without an ack
export.py             reading pages for a backup
```
"""
