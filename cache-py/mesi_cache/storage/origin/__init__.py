"""External backing stores: Redis and HTTP origins.

Read the modules in this order:

    origins.py         The interface of an origin, and its HTTP implementation.
    redis_origin.py    The Redis implementation.
    origin_store.py    Combines an origin with the node's SQLite file.
    origin_address.py  Compares the URLs of origins.
"""
