"""Tests of the read buffer that the connections of a thread share."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from random import Random

from nodekit.client.transport.receiver import READ_BUFFER_BYTES, Receiver


class Collector(Receiver):
    def __init__(self):
        self.data = bytearray()
        self.buffers = set()
        self.closed = asyncio.Event()

    def data_received(self, data):
        self.data += data
        self.buffers.add(id(data.obj))

    def connection_lost(self, error):
        self.closed.set()


async def transfer(seed):
    loop, data = asyncio.get_running_loop(), Random(seed).randbytes(3 * READ_BUFFER_BYTES + seed)
    sender, receiver = socket.socketpair()
    _, collector = await loop.create_connection(Collector, sock=receiver)
    with sender:
        sender.setblocking(False)
        await loop.sock_sendall(sender, data)
    await collector.closed.wait()
    assert collector.data == data
    return collector.buffers


async def transfer_concurrently(seeds):
    return set().union(*await asyncio.gather(*map(transfer, seeds)))


def test_concurrent_connections_and_threads_get_their_own_data():
    with ThreadPoolExecutor(2) as pool:
        runs = map(transfer_concurrently, (range(4), range(4, 8)))
        assert [len(buffers) for buffers in pool.map(asyncio.run, runs)] == [1, 1]
