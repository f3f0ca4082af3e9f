"""The HTTP and WebSocket API: routes, request and response schemas, and streams.

The following lists name the main classes and functions that each request passes through.
`tests/sim/test_request_paths.py` checks them against a trace of three nodes.

A produce:

1. `api/handlers.py` `Handlers.produce` decodes the request.
2. `node/routing/routing.py` `Router` finds the partition's leader.
3. `node/partition/partition_leader.py` `PartitionLeader.begin` checks disk space and memory.
4. `core/delivery/proposals.py` `ProduceBatch.add` drops duplicates and combines requests.
5. `node/partition/batching.py` `Proposer` takes the next batch of every busy partition.
6. `core/replication/leader.py` `Leadership.propose` assigns sequence numbers and sends the batch.
7. `storage/store.py` `Store.persist` appends it to the log.
8. `core/replication/replica.py` `Replica.on_append` checks the epoch on a follower.
9. `storage/log.py` `SegmentLog` writes and syncs.
10. `core/replication/leader.py` `Leadership.on_append_reply` commits once a majority has the batch.
11. `core/delivery/partition_queues.py` `PartitionQueues.put_run` makes the messages ready.
12. `node/responses.py` `render` builds the 201 response.

A consume:

1. `api/handlers.py` `Handlers.consume` routes the request, unless a message is ready on this node.
2. `node/node.py` `QueueNode.serving_leader` checks the leader's lease.
3. `core/delivery/dispatcher.py` `Dispatcher` leases a message without a disk write.
4. `node/rendering.py` `slice_of` collects its fields and its body, which is usually in memory.
5. `node/rendering.py` `render_message` builds the 200 response.

An ack:

1. `api/acks.py` `settle` groups the IDs by partition.
2. `node/routing/routing.py` `Router` finds each partition's leader.
3. `core/delivery/leasing.py` `Leases.settle_leased` checks the receipt.
4. `core/delivery/proposals.py` `RemovalBatch.drafts` combines acks into one record.
5. `core/replication/leader.py` `Leadership.propose` replicates the record.
6. `core/delivery/partition_queues.py` `PartitionQueues.remove_all` forgets the message.
7. `api/acks.py` `PendingAck.set_status` responds with 200.

A single produce or ack takes two network hops, parallel syncs and four wakeups. Most of its CPU
time is spent in hundreds of Python calls with cold caches, and the rest in the kernel. To reduce
that cost, no request has its own asyncio task. Hot paths use `type(x) is`, because a failing
`isinstance` on a Struct costs more than a call.
"""
