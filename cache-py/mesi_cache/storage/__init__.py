"""The durable state of a node.

A data directory has these files:

* `log-*.bin`: The write log.
* `memory.db`: The backing store in SQLite, including outcomes and tombstones.
* `progress.bin`: How much the log and the database must contain, and the time of the latest write.
* `started.json`: The epoch, the longest lease granted, whether clients may hold copies, and the
  database's ID.
* `directory.json`, `sightings.json`: The IDs of the cluster and the directory, and the peers'
  positions.
* `clock.json`: A recent reading of cluster time.
* `identity.json`, `members.json`: The node that owns the directory, and the member list.
* `replication.json`: The number of copies, the view, the member's votes, and any loss of data.
* `*.mirror.json`: Second copies of `started.json`, `members.json` and `replication.json`.

Read the modules in this order:

    main_memory.py    Combines the parts below.
    store.py          The interfaces to a backing store and to the node, and the store in memory.
    log/              The write log.
    records/          Loads, checkpoints and the transfer of keys between members.
    database/         The SQLite file, which is the default backing store.
    origin/           Redis and HTTP origins as backing stores.
    store_factory.py  Chooses the backing store from `--store`.
    directory/        The lock, the epoch, the member list and the votes.
    integrity/        Inspection and salvage.
    damage.py         The errors for damaged files, and the remedies that their messages name.
    ownership.py      Transfers root's files to the directory's owner.
    legacy.py         The formats of earlier releases.
"""
