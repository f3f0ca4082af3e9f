"""The node's data directory, from its inspection to its repair. Read the modules in this order.

1. `closed_directory` has the facts from the latest inspection, the rule for a repair and the
   reasons to wait. It also opens the store.
2. `open_directory` has the facts from the running Raft core.
3. `repair` follows the progress of this node's repair, which the leader drives.
4. `disk_monitor` reacts to a slow or full disk.

`server._Server.run` shows the order in which a starting node uses them.
"""
