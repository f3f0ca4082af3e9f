"""The cache's use of nodekit's lifecycle of data directories.

Read the modules in this order:

    resources.py      The closed facts. Locks and inspects the directory, and opens the storage.
    proof.py          The rules for giving up data, and the reasons to wait.
    guard.py          The open facts. Keeps an empty or outdated directory out of the cluster.
    repair.py         Gives up a running node's data.
    start_records.py  Detects an outdated directory from what releases 0.3.0 and 0.4.0 have stored.
"""
