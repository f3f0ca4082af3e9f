"""Pure logic: the replication state machine, key versions, policies, tokens and the audit chain.

Nothing in this package performs I/O, reads a clock or generates random numbers.

Read the modules in this order:

```
keyspace/         versioned keys, and turning a write into a log record
replication/      storing the records on both nodes, and changing the primary
access/           policies and tokens
internal_keys.py  the store's own keys
audit.py          the audit log's HMAC chain
keyed_hash.py     a fast HMAC for short messages
issuer_proxy.py   which JWT issuers are reached through a proxy
```
"""
