"""A rehearsal of production: one application, all four services, procedures and faults.

README.md in this directory explains how to run it and what it checks.

The checks have these further rules and limits:

* Preloaded data is verified at the end of the run. A procedure that may lose it verifies it first,
  and stores it again afterward.
* The report gives the longest downtime of each service, and the steps that the run did not reach.
  It marks each limit that was exceeded during a stall of the machine.
* An alert that looks back over a period may still be firing from an earlier step when its drill
  begins.
* `doctor --production` must fail exactly the items `tls`, `audit` and `disk`, because the store has
  the settings from `init` and small disks.
* A service's visitors pause while a backup is taken, while all of its addresses change, and during
  procedures that may lose recent data.

These setups and procedures are not rehearsed, because other tests cover them:

* The environment files, prepared data directories and units from `init`: `test_init_command.py` and
  `test_machines.py` in deploy/tests.
* NAT: `test_behind_nat.py` in deploy/tests, and the queue's `test_advertised.py`.
* nginx: `test_proxies.py` in deploy/tests.
* The cache's external stores: its `test_redis_origin.py` and `test_http_origin.py`.
* `--store_bytes` and embedded nodes: the cache's `test_eviction.py` and
  `test_embedded_processes.py`.
* Archiving a full audit segment: the store's `test_audit_log.py`.
"""
