"""The client stack that all four services share.

A service's client builds a `Request` and passes it to a `NodeGroup` (in `group`), which chooses a
node and fails over to others (`failover` decides, and `delivery` acts). The group performs its I/O
through a transport, which uses either plain sockets (`socket_transport`) or asyncio
(`asyncio_transport`, whose connections `node_pool` limits). A client may have several groups. They
share one `Settings` object, and with it the `node_list` and the `credentials`.

On plain sockets, no coroutine of this stack ever suspends. One `async def` method can therefore
serve both the asyncio client and the blocking client, which runs it with `blocking.run_inline`.
Work that must continue between calls, such as lease renewal, runs on the `background` event loop.
"""
