"""The work of a topic's leader. The topic's state is in `core/delivery/topics.py`.

Read the modules in this order:

```
publishing.py       matching a publish against the filters
fanout.py           copying the topic's log to each subscribed queue
transfer_slots.py   limiting the transfers in flight
```
"""
