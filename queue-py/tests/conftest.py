"""The tests of the message queue. DESIGN.md has the commands that run them.

* `unit/`: Tests of single modules, arranged like the package
* `property/`: Property-based tests that compare data structures with simple models
* `scenarios/`: Scripted failure sequences for the replication core (see `scenarios/run.py`)
* `sim/`: Deterministic simulations
* `cluster/`: Tests against real node processes
* `sqs/`: Tests of the SQS API, with boto3 and Celery
* `queue_support/`: Shared helpers, including the simulators in `sim/`

The whole-node simulation runs complete nodes on virtual time, without sockets. Scripted tests use
it through `queue_support/sim/scripted.py`, with faults such as power failures and silent packet
loss.

The server simulation runs the unmodified server on virtual time, with its HTTP server, peer links
and log files, and drives it with `QueueClient` and plain HTTP. It kills and pauses nodes,
partitions the network and changes the ring. It adds crashes between a write and its sync, failed
syncs, snapshots, steps of the wall clock, token reloads, and backup and restore. An unexpected
error in a node's log fails the run. `test_server_faults.py` injects scripted faults, and
`test_servers.py` random ones. That test also checks that streams keep their order, that dead
letters are moved without being duplicated, and that every subscriber of a topic receives each
message once.

Every duplicate delivery needs a cause. The checker in `testkit/checkers/redelivery.py` accepts an
expired lease, a nack, a new epoch, or a produce whose outcome was unknown. Contradictory receipts
fail the test.

Each scenario names the failure that it reproduces and its `source`. The following failures, some of
them reported against other systems, are covered elsewhere.

* Bit flips, lost disks, stale majorities, and faults during ring changes: the simulation profiles
  `DAMAGE`, `WIPES`, `MOVES` and `PHASED`
* A vote is sent before it is synced (PySyncObj #202), or the only node that knows a ring loses it:
  `test_replicator.py`
* A replaced replica renews the lease of a deposed leader: `test_renewal.py`
* Leadership ends during a takeover: `node/test_leader_changes.py`
* A clock ends leases early (similar to etcd #15247): `check_time`, `test_clock.py`
* Disk usage grows although almost all messages are acknowledged (rabbitmq #13113): `test_store.py`
* A node continues in memory after its log has failed (beanstalkd #536): `test_segment_log.py`,
  `test_full_disk.py`
* Dead letters are lost or stuck (nats #7817, #5564): `node/test_partition_leader.py`
* A stale ack is accepted (nats #4786): `test_receipts.py`
* Consumers hang after the owner fails: `test_server_faults.py`

This module fails early if testkit is missing, as it is when this directory is copied on its own.
"""

from importlib.util import find_spec

if find_spec("testkit") is None:
    # Any other exception would be printed with a traceback.
    raise SystemExit(
        "These tests need testkit/ and testkit/requirements.txt, so run them in a clone of the "
        "whole repository."
    )
