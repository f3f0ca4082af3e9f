"""The running node, which connects the pure cores to storage, peers and the HTTP API.

Read the modules in this order:

1. `node` proposes requests, carries out Raft's effects and updates the `applied_state`.
   `flush_scheduler` decides when.
2. `service` is the interface for the HTTP handlers. It holds the `pending` requests, the `reads`
   and the `watches`.
3. `compaction` limits the size of the log.
4. `admin` and `admission` change the members. `member_addresses` and `address_check` deal with
   their addresses.
5. `lifecycle` decides whether the node may use its data directory.
6. `status`, `reporting`, `explain` and `timer_trace` only report.
"""
