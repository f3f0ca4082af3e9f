"""The commands that set up a pair, show its members and change its roles.

Read the modules in this order:

```
init.py     the files for a new pair
members.py  the list of members
promote.py  making the replica the primary
quorums.py  the rules for status --safe_to_stop
```
"""
