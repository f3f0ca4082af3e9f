"""A node with one of its parts switched off, to see what the part costs. For the bench only: the
product has no such switch.

python parts_node.py audit|encryption|authorisation|tally|cache|replication FLAGS…
                     front|batching|loop FLAGS…   (what makes it quicker)
"""

from __future__ import annotations

import sys
from typing import Any

import import_paths  # noqa: F401

from secure_store import server
from secure_store.node.node import Node
from secure_store.storage.audit_log import AuditLog
from secure_store.storage.connection import Connection
from secure_store.storage.keyring import OVERHEAD_BYTES, Keyring
from secure_store.storage.view import StoreView
from secure_store.storage.writer import Writer
from secure_store.vendor.nodekit.http import server as front
from secure_store.vendor.nodekit.system.batching import BatchScheduler


def nothing(*_: Any, **__: Any) -> None:
    return None


def switch_off(part: str) -> None:
    """Replace the part's methods by ones that do nothing."""
    target: Any
    match part:
        case "audit":
            target = AuditLog
            target.note = target.note_read = target.written = nothing
        case "encryption":
            target = Keyring
            target.seal = lambda _self, _name, plain: bytes(OVERHEAD_BYTES) + plain
            target.open = lambda _self, _name, sealed: sealed[OVERHEAD_BYTES:]
        case "authorisation":
            everybody: list[Any] = []

            def authenticate(self: Any, token: str) -> Any:
                if not everybody:
                    everybody.append(real(self, token))
                return everybody[0]

            target = Node
            real = target.authenticate
            target.authenticate = authenticate
            target.allows = lambda *_: True
        case "cache":
            target = StoreView
            target._add_to_cache = nothing
        case "tally":
            target = Connection
            target.track_insert = target.track_delete = target.track_log_change = nothing
            target.commit = lambda self: self.db.execute("COMMIT")
        case "front":  # everything is aiohttp's to read
            target = front
            target.read_head = nothing
        case "batching":
            target = BatchScheduler
            target.begin = lambda self: self._loop.call_soon(self._release)
        case "loop":
            target = Writer
            target._can_commit_inline = lambda *_: False
        case "replication":
            pass  # it is started without a replica
        case _:
            raise SystemExit(f"no such part: {part}")


if __name__ == "__main__":
    switch_off(sys.argv[1])
    sys.exit(server.main(sys.argv[2:]))
