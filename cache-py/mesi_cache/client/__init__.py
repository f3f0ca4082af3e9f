"""The Python API: the operations on keys, `memoize`, and the HTTP client.

An embedded node shares these modules with the client:

    operations.py    The methods of every cache object, such as `get` and `set`.
    validation.py    Checks their keys and durations.
    serializers.py   Converts their values to the stored JSON text.
    memoize/         The `memoize` decorator.

The others make up `CacheClient`. Read them in this order:

    http_client.py   The public class.
    protocol.py      Translates between operations and HTTP messages.
    cluster.py       Sends those messages, with retries.
    routing.py       Finds the home of each key.
    write_ids.py     The labels that make it safe to retry a write.
    reader.py        Serves reads from the near cache where it can.
    near_cache.py    The client's copies.
    near_stream.py   The connection on which it borrows them from one home.
    process_exit.py  Returns them when the process exits.
"""

# An embedded node imports the shared modules, and must not load the HTTP client with them.
lazy from mesi_cache.client.http_client import CacheClient
lazy from mesi_cache.client.protocol import Row

__all__ = ["CacheClient", "Row"]
