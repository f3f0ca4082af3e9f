"""External backing stores: Redis and HTTP origins.

Values are stored there as plain JSON, and versions are kept in `--data_dir`. Content that is not
JSON is read as a string, or as bytes if it is not text. The cache never undoes changes that other
applications make in the store.

While the store is unavailable, `/readyz` and the requests that need the store return 503 with the
reason, and written values are kept in `--data_dir`. If the store serves reads but rejects writes,
`/readyz` reports that under `warnings`.

## Set up Redis

1. Install the `redis` package on the nodes.
2. Configure Redis with `appendonly yes` and `maxmemory-policy noeviction`. `/readyz` reports weaker
   settings under `warnings`. Alternatively, use `--fsync=always`: the node then keeps a local copy
   of every value that Redis could lose, and writes it again after a loss.
3. Give the Redis user `+@read +@write`, and `+select` for a database other than 0. With
   `+@transaction`, removing an expired value cannot race with another application's write.

Keys get the prefix `mesi_cache:`, which you can change with `?prefix=...` in the URL. The node
reconnects after a failover behind one address. It refuses to start with a Redis Cluster or a
Sentinel.

## Provide an HTTP origin

An origin must handle `GET`, `PUT` and `DELETE` at `ORIGIN/key`, return 404 for an absent key, and
return the JSON value that it stored, in any member order. A write that the origin rejects with 405
or 501 stays in `--data_dir` permanently. After any other error, the write is retried.

An origin has no notion of expiry, so values outlive their `ttl_ms` if the data directory is lost.
It cannot list its keys, so `/clear` is not available.

## Modules

Read the modules in this order:

    origins.py         The interface of an origin, and its HTTP implementation.
    redis_origin.py    The Redis implementation.
    origin_store.py    Combines an origin with the node's SQLite file.
    origin_address.py  Compares the URLs of origins.
"""
