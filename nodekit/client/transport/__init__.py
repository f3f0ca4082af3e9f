"""The connections from a client to the nodes. Read the modules in this order.

1. `transport` is the interface that the failover logic uses.
2. `socket_transport` implements it for the blocking clients, and `dns` resolves their host names.
3. `asyncio_transport` implements it for the asyncio clients, with one `node_pool` for each node.
4. A pool opens connections through `connecting`. A `plain` connection carries one request at a
   time. A `multiplexed` one carries many, and `multiplexer` decides when to open another.

An asyncio client opens a multiplexed connection on a node's HTTP port after a few requests, or as
soon as a burst begins. Concurrent calls then share system calls and TLS records, and the node still
checks the token of each. A lone call is sent immediately, and a burst is sent in parts so that the
node can start early. A call that waits for a lock delays no other. The queue's client sends its
messages over its own connection. The cache's writes share a second multiplexed connection, so that
they do not wait behind the responses to large reads.

These requests use plain connections instead:

* Requests of more than 8,000 bytes, and a few retries.
* Every request through an HTTP proxy, because the multiplexed connection would bypass the proxy's
  rules. A proxy that keeps the node's `Server` header, such as HAProxy, logs one invalid request
  from each client every five minutes.
* Outside a burst, writes to a cache without backups. Such a cache cannot determine the outcome of a
  write whose response is lost, and a shared connection would lose many responses together.
* Preferably, any cache's writes while values above 8,000 bytes are in use, so that the writes do
  not wait behind those values.

Each kind of request has its own limit, so renewals and releases never wait behind other calls:

* Ordinary calls: 512 at a time for each node if they are multiplexed. On plain connections, the
  limit for all nodes together is a sixteenth of `ulimit -n`, between 64 and 256, and each node has
  at least 4. A late call may use two more.
* Calls that may wait, such as an acquire: 3,072 on each of up to 16 multiplexed connections. On
  plain connections, the limit for each node is a quarter of `ulimit -n`, and at most 1,024. A long
  wait uses two.
* Renewals and releases: no limit if they are multiplexed, and otherwise 16 of each kind for each
  node.
* Watches of the store: one plain connection each.

A blocking client uses a connection for each call in progress, and keeps at most 32 idle ones for
each node.

Each request on a plain connection carries a random `X-Request-Id`, which the node repeats. The
client discards a response with the ID of another request, and treats the attempt like a broken
connection. A DNS lookup runs in a thread, so a name server that is down does not delay a call
beyond its timeout.
"""

from ...compat import forward_names

__getattr__ = forward_names(f"{__name__}.transport")
