"""A rehearsal of production: one application, all four services, procedures and faults.

README.md in this directory explains how to run it and what it checks.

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
