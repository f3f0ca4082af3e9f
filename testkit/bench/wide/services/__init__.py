"""The table, with one module for each service.

To add an operation, add a `Row`. A test fails if a client method, a route or a command has none.
"""

from typing import Final

from testkit.bench.wide.services import cache, lock, queue, store

SERVICES: Final = (lock.SERVICE, queue.SERVICE, cache.SERVICE, store.SERVICE)
