"""External backing stores: Redis and HTTP origins.

Values are stored there as plain JSON, and versions are kept in `--data_dir`. By default, the cache
does not undo changes that other applications make in the store. cache-py/docs/reference.md has the
setup of Redis, and the contract of an origin.

Read the modules in this order:

    origins.py         The interface of an origin, and its HTTP implementation.
    redis_origin.py    The Redis implementation.
    origin_store.py    Combines an origin with the node's SQLite file.
    origin_file.py     The versions and the pending writes in that file.
    origin_address.py  Compares the URLs of origins.
"""
