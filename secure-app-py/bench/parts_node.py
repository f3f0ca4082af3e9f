"""A store node with one component disabled, for measuring that component's effect.

    python parts_node.py PART FLAGS...

The parts `audit`, `encryption`, `authorization`, `integrity` (the summary that detects tampering),
`cache` and `replication` show the cost of a feature. The parts `fast_path` (of the HTTP server),
`batching` and `inline_commit` (on the event loop) show the benefit of an optimization.

The product has no such switches, so this script patches the code.
"""

from __future__ import annotations

import sys
from typing import Any
from unittest.mock import patch

import import_paths  # noqa: F401

from secure_store import server
from secure_store.node.authenticator import Authenticator
from secure_store.node.authorizer import Authorizer
from secure_store.storage.audit_log import AuditLog
from secure_store.storage.connection import Connection
from secure_store.storage.keyring import OVERHEAD_BYTES, Keyring
from secure_store.storage.view import StoreView
from secure_store.storage.writer import Writer
from secure_store.vendor.nodekit.http import server as http_server
from secure_store.vendor.nodekit.system.batching import BatchScheduler


def _do_nothing(*_: Any, **__: Any) -> None:
    return None


def _replace(target: object, **functions: Any) -> None:
    """Replace functions of a class or module. Raise `AttributeError` if one does not exist."""
    patch.multiple(target, **functions).start()


def disable(part: str) -> None:
    """Replace the methods of a component with stubs."""
    match part:
        case "audit":
            _replace(
                AuditLog, append=_do_nothing, append_read=_do_nothing, wait_written=_do_nothing
            )
        case "encryption":
            _replace(
                Keyring,
                encrypt=lambda _self, _aad, plaintext: bytes(OVERHEAD_BYTES) + plaintext,
                decrypt=lambda _self, _aad, ciphertext: ciphertext[OVERHEAD_BYTES:],
            )
        case "authorization":
            real_authenticate = Authenticator.authenticate
            principals: list[Any] = []

            def authenticate_once(self: Any, token: str) -> Any:
                if not principals:
                    principals.append(real_authenticate(self, token))
                return principals[0]

            _replace(Authenticator, authenticate=authenticate_once)
            _replace(Authorizer, allows=lambda *_: True)
        case "cache":
            _replace(StoreView, _add_to_cache=_do_nothing)
        case "integrity":
            _replace(
                Connection,
                track_insert=_do_nothing,
                track_delete=_do_nothing,
                track_log_change=_do_nothing,
                commit=lambda self: self.db.execute("COMMIT"),
            )
        case "fast_path":
            _replace(http_server, parse_head=_do_nothing)  # aiohttp then parses every request.
        case "batching":
            _replace(BatchScheduler, record_batch=lambda self, size: None)
        case "inline_commit":
            _replace(Writer, _can_commit_inline=lambda *_: False)
        case "replication":
            pass  # The benchmark starts this node without a replica.
        case _:
            raise SystemExit(f"unknown part: {part}")


if __name__ == "__main__":
    disable(sys.argv[1])
    sys.exit(server.main(sys.argv[2:]))
