"""A node's place in the ring, which is the versioned list of the cluster's members.

Read the modules in this order:

```
bootstrap.py    obtaining a position from the directory, from --peers or through --join
membership.py   following ring changes, and serving requests to join and leave
```
"""
