"""The running node, which connects the core to storage and peers.

`server.start_node` shows the order in which a node is built.

Read the modules in this order:

```
node.py           running the core's steps, and carrying out their effects
routing/          passing an operation to its partition's leader
partition/        serving a partition that this node leads
topics/           publishing, and copying messages to the subscribed queues
responses.py      the response to each result, with rendering.py for messages
service.py        the node's interface to the API
ring/             obtaining a position, joining and leaving
lifecycle/        deciding whether the data directory may be used, and repairing it
pacing/           saving ticks, syncs and frames
halting.py        stopping after a violated invariant
events.py         reporting the core's events
explain.py        explaining decisions in the log
```
"""
