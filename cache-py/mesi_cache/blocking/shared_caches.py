"""The nodes and clients that the web backends of one process share."""

from typing import Any, NamedTuple

from mesi_cache.blocking.base import BlockingCache
from mesi_cache.blocking.client import CacheClient
from mesi_cache.blocking.outage_guard import OutageGuard
lazy from mesi_cache.blocking.node import CacheNode


class SharedCache(NamedTuple):
    """A node or client, the settings from which it was created, and its circuit breaker."""

    arguments: dict[str, Any]
    cache: BlockingCache
    guard: OutageGuard


# Django creates a backend for each thread, but a process needs only one node or connection pool.
_nodes: dict[frozenset[str], SharedCache] = {}  # By addresses.
_clients: dict[tuple[tuple[str, ...], bool], list[SharedCache]] = {}


def get_node(
    addresses: list[str], arguments: dict[str, Any], defaults: dict[str, Any]
) -> SharedCache:
    """Return this process's node for `addresses`. A second node would take a worker's address.

    The node keeps its first `defaults`, because tests and application factories change the secret.
    """
    if not addresses:
        raise ValueError("an embedded cache needs a location with one address for each process")
    shared = _nodes.get(frozenset(addresses))
    if shared is None:
        node = CacheNode(addresses, **defaults, **arguments)
        shared = _nodes.setdefault(
            frozenset(addresses), SharedCache(arguments, node, OutageGuard(node))
        )
    names = shared.arguments.keys() | arguments.keys()
    if differing := sorted(n for n in names if shared.arguments.get(n) != arguments.get(n)):
        raise ValueError(
            f"embedded caches with the location {','.join(addresses)} share one node, but their "
            f"options differ in {', '.join(differing)}: use the same options or other addresses"
        )
    return shared


def get_client(
    addresses: list[str], arguments: dict[str, Any], *, waits_for_restart: bool
) -> SharedCache:
    """Return this process's client for `addresses` and `arguments`."""
    clients = _clients.setdefault((tuple(addresses), waits_for_restart), [])
    if all(shared.arguments != arguments for shared in clients):
        client = CacheClient(addresses or None, **arguments)
        client._configure_for_web_backend(waits_for_restart=waits_for_restart)
        clients.append(SharedCache(arguments, client, OutageGuard(client)))
    # Threads that start together may each add a client. All of them use the first one, so the
    # others never connect.
    return next(shared for shared in clients if shared.arguments == arguments)
