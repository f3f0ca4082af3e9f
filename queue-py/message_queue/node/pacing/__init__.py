"""The timing of ticks, syncs, appends and copies, which saves work and keeps the node responsive.

Read the modules in this order:

```
tick_schedule.py    ticking rarely while the node is idle
sync_gathering.py   sharing one sync among several leaders
spare_buffer.py     merging the appends for a follower that a commit does not need
page_turns.py       copying partitions one page at a time
peer_reads.py       reading those pages for a peer
```
"""
