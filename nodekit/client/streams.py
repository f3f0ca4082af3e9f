"""Reading of server-sent events (WHATWG HTML, section 9.2)."""

import os
from collections.abc import AsyncGenerator, Iterator
from typing import NamedTuple

from .monitor import NodeMonitor
from .nodes import Health
from .transport.transport import TICK_S, Exchange, Transport

QUIET_S = 1.2  # Nodes send a keepalive every second, so a longer pause triggers a probe.
# A stream that is quiet for this long is broken even if its node responds to probes.
IDLE_TIMEOUT_S = 40.0
PROXY_IDLE_TIMEOUT_S = 3.0  # A proxy may pass the probes to another node than the stream.


class Event(NamedTuple):
    """A server-sent event. Fields that the event does not have are empty."""

    kind: str
    data: str
    id: str


class _EventParser:
    """An incremental parser for a stream of events."""

    def __init__(self) -> None:
        self._partial_line: list[bytes] = []
        self._fields: dict[str, str] = {}

    def feed(self, data: bytes) -> Iterator[Event]:
        *lines, rest = data.split(b"\n")
        for line in lines:
            text = (
                b"".join((*self._partial_line, line)).removesuffix(b"\r").decode(errors="replace")
            )
            self._partial_line.clear()
            name, _, value = text.partition(":")
            value = value.removeprefix(" ")
            if name == "data" and name in self._fields:
                self._fields[name] += f"\n{value}"
            elif name:
                self._fields[name] = value
            elif not text and self._fields:
                fields, self._fields = self._fields, {}
                yield Event(fields.get("event", ""), fields.get("data", ""), fields.get("id", ""))
        self._partial_line.append(rest)


async def read_events(
    exchange: Exchange, monitor: NodeMonitor, transport: Transport
) -> AsyncGenerator[Event]:
    """Yield the events of an open stream until it ends or its node goes silent."""
    parser, node, pid = _EventParser(), exchange.node, os.getpid()
    idle_timeout_s = PROXY_IDLE_TIMEOUT_S if node.is_proxy else IDLE_TIMEOUT_S
    if exchange.response is not None:  # A short stream can arrive complete with its headers.
        exchange.chunks.insert(0, exchange.response.body)
    try:
        while True:
            is_open = exchange.connection is not None
            data = b"".join(exchange.chunks)
            exchange.chunks.clear()
            exchange.is_ready = False
            for event in parser.feed(data):
                yield event
            if not is_open or os.getpid() != pid:  # A forked child must open its own stream.
                return
            await monitor.wait((exchange,), TICK_S)
            if exchange.is_ready:
                continue
            quiet_s = transport.now() - exchange.progress_s
            if quiet_s >= idle_timeout_s or (quiet_s >= QUIET_S and node.health is Health.SILENT):
                return
            monitor.check(node, exchange.progress_s, QUIET_S)
    finally:
        exchange.close()
