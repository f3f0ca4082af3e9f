"""The detection of damaged data, and its salvage. Read the modules in this order.

1. `commit_counter` records outside the database how many transactions the database must contain.
2. `inspection` verifies a closed store, for a starting node and for `doctor`.
3. `scan` verifies an open store in the background.
4. `salvage` rebuilds a store from its intact rows, once an operator has accepted the loss.
"""
