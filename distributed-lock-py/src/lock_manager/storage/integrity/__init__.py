"""The detection of damaged data, and its salvage. Read the modules in this order.

1. `inspection` verifies a closed store, for a starting node and for `doctor`.
2. `scan` verifies an open store in the background.
3. `salvage` rebuilds a store from its intact rows, once an operator has accepted the loss.
"""
