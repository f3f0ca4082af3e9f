"""The running node, which connects the pure cores to storage and to the peers.

Read the modules in this order:

1. `node` proposes requests, carries out Raft's effects and updates the `applied_state`.
   `flush_scheduler` decides when.
2. `service` is the interface for the HTTP handlers. It holds the `pending` requests, the `reads`
   and the `watches`, and reports their `results`.
3. `compaction` limits the size of the log.
4. `admin` and `admission` change the members. `member_addresses` and `address_check` deal with
   their addresses.
5. `lifecycle` decides whether the node may use its data directory. After a loss of data,
   `token_floor` keeps the fencing tokens increasing.
6. `status`, `raft_view`, `reporting`, `explain` and `timer_trace` only report.
"""
