"""The layer that connects the core to storage, peers and clients.

Read the modules in this order:

    node.py              Connects the parts below, and handles the events of the peer connections.
    client_calls.py      Starts reads and writes.
    compound.py          Builds `touch` and `clear` from them.
    executor.py          Executes the core's effects, with the safety checks of production.
    commit_queue.py      Holds what reveals a write until the log is durable.
    lifecycle/           Decides whether the data directory may be used.
    conflicts.py         Blocks calls while keys may have two homes.
    failover.py          Stores views and copies keys.
    membership.py        Executes joins and leaves.
    exports.py           Suppresses repeated requests for keys.
    queries.py           Requests to other members that get one response.
    row_verification.py  Verifies all rows before a membership change.
    disk_monitor.py      Withdraws a member whose disk is slow, full or damaged.
    file_scan.py         Keeps verifying the files while the node runs.
    near_sessions.py     Serves the clients' near caches.
    eviction.py          Enforces `--store_bytes`.
    key_listing.py       Lists the cluster's keys for `clear`.
    bulk_delete.py       Deletes the uncached ones among those keys.
    backup_status.py     Describes the backups for `/members` and `/readyz`.
    diagnostics.py       Serves `/status`, `/metrics`, `/lines` and `/directory`.
    cluster_view.py      Collects the dashboard's data.
    transition_log.py    Logs the transitions of lines.
    explain.py           Puts requests, transitions and messages into words.

`results.py` and `cluster_responses.py` have the types that these modules return.
"""
