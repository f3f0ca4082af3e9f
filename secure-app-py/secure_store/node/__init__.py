"""The running node, which connects the core to storage and peers. The HTTP API calls it.

`server.serve` starts and stops it. `node.py` leads to the parts that are not listed here.

Read the modules in this order:

```
node.py           the assembly of the parts
engine.py         driving the state machine
pending.py        requests that wait for the state machine
authenticator.py  validating tokens
authorizer.py     checking permissions
key_reader.py     reads
cursor.py         the position in a listing
results.py        what the HTTP handlers receive
events.py         the event stream
watch.py          the stream of changes to keys
write_gate.py     the checks around a write
audit_outbox.py   an audit entry for every decided write
key_rotation.py   rotating the data key and the master key
health.py         readiness, status and metrics
disk_monitor.py   slow, full and damaged disks
logins/           the stored AppRoles and JWT roles
lifecycle/        whether the data directory may be used
```
"""
