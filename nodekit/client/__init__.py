"""The client stack that all four services share.

A service's client builds a `Request` and passes it to a `NodeGroup` (in `group`), which chooses a
node and fails over to others (`failover` decides, and `delivery` acts). The group performs its I/O
through the `transport` package, with either plain sockets or asyncio. A client may have several
groups. They share one `Settings` object, and with it the `node_list` and the `credentials`.

On plain sockets, no coroutine of this stack ever suspends. One `async def` method can therefore
serve both the asyncio client and the blocking client. The `runtime` package runs such methods, and
has the background event loop for work that must continue between calls, such as lease renewal.

Read `messages`, `group`, `failover` and `delivery` first, and then `transport` and `runtime`.

docs/clients.md and docs/client-reference.md state the behavior that users rely on.
"""
