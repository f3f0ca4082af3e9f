"""Message delivery at a partition's leader: ordering, delays, leases, receipts and long polls.

Start with `message`, which defines the states of a message. `partition_queues` tracks those states
for all queues of a partition. `machine` connects it to replication by turning operations into
records and committed records into responses.
"""
