"""A TUN device that returns each IP packet to the kernel after a delay.

This replaces netem, which the kernels of many virtual machines and CI runners lack.
"""

import heapq
import itertools
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

if sys.platform != "win32":
    import fcntl

# From linux/if_tun.h. The flags select IP packets without an additional header.
_TUNSETIFF: Final = 0x4004_54CA
_IFF_TUN_NO_PI: Final = 0x1001
_MAX_PACKET_BYTES: Final = 65_535
_MAX_QUEUED_PACKETS: Final = 50_000  # Further packets are dropped, as a router would drop them.


class DelayLine:
    """A TUN device in the calling thread's network namespace, and the thread that serves it.

    Attributes:
        delays_ms: The delay for each pair of source and destination IPv4 addresses. Assign a new
            mapping to change it.
    """

    def __init__(self, device_name: str) -> None:
        self.delays_ms: Mapping[tuple[str, str], float] = {}
        self._device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(
            self._device, _TUNSETIFF, struct.pack("16sH22x", device_name.encode(), _IFF_TUN_NO_PI)
        )
        self._stop_reader, self._stop_writer = os.pipe()
        self._thread = threading.Thread(target=self._forward, name="delay-line", daemon=True)
        self._thread.start()

    def _forward(self) -> None:
        queue: list[tuple[float, int, bytes]] = []  # A heap of (due time, sequence number, packet).
        sequence = itertools.count()
        poller = select.poll()
        poller.register(self._device, select.POLLIN)
        poller.register(self._stop_reader, select.POLLIN)
        while True:
            timeout_ms = max(0.0, queue[0][0] - time.monotonic()) * 1000 if queue else None
            for descriptor, _ in poller.poll(timeout_ms):
                if descriptor == self._stop_reader:
                    return
                packet = os.read(self._device, _MAX_PACKET_BYTES)
                is_ipv4 = packet[0] >> 4 == 4
                if is_ipv4 and len(queue) < _MAX_QUEUED_PACKETS:
                    addresses = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
                    due_s = time.monotonic() + self.delays_ms.get(addresses, 0.0) / 1000
                    heapq.heappush(queue, (due_s, next(sequence), packet))
            while queue and queue[0][0] <= time.monotonic():
                with suppress(BlockingIOError):  # The kernel's buffer is full, so drop the packet.
                    os.write(self._device, heapq.heappop(queue)[2])

    def close(self) -> None:
        """Stop the thread and delete the device."""
        os.close(self._stop_writer)
        self._thread.join()
        os.close(self._stop_reader)
        os.close(self._device)
