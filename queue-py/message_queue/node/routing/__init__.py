"""The path of an operation from any node to its partition's leader.

Read the modules in this order:

```
routing.py      finding the leader, retrying, and keeping operations in order
forwarding.py   both sides of a forwarded operation
peer_table.py   the IDs and addresses of the peers, and which of them are silent
listing.py      collecting the queues and topics of all leaders
```
"""
