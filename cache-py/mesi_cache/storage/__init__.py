"""The durable state of a node.

Read the modules in this order:

    main_memory.py    Combines the parts below.
    store.py          The interfaces to a backing store and to the node, and the store in memory.
    log/              The write log.
    records/          Loads, checkpoints and the transfer of keys between members.
    database/         The SQLite file, which is the default backing store.
    origin/           Redis and HTTP origins as backing stores.
    store_factory.py  Chooses the backing store from `--store`.
    directory/        The lock, the epoch, the member list and the votes.
    integrity/        Inspection, scan and salvage.
    executor.py       The worker threads.
    legacy.py         The formats of earlier releases.
"""
