"""An application that uses all four clients while it loads, and then in each request."""

import os
import time

from lock_manager.blocking import LockClient
from mesi_cache.blocking import CacheClient
from message_queue.blocking import QueueClient
from secure_store.blocking import SecureClient

PREFIX = os.environ["PREFIX"]
TIMEOUT_S = 90  # A node on a busy machine may stall for longer than the default timeouts.
locks, cache, queue, store = (
    client(timeout=TIMEOUT_S) for client in (LockClient, CacheClient, QueueClient, SecureClient)
)


def visit(user):
    key = f"{PREFIX}-{user}"
    cache.set(key, user)
    store.set(key, user)
    with locks.lock(PREFIX, wait=TIMEOUT_S, ttl=TIMEOUT_S):
        number = cache.get(PREFIX, 0) + 1
        time.sleep(0.001)
        cache.set(PREFIX, number)
    return {
        "number": number,
        "cached": cache.get(key),
        "secret": store.get(key).value,
        "pid": os.getpid(),
        "client_id": locks.client_id,
        "message": queue.produce(PREFIX, number),
    }


visit(-1)  # This runs before the fork, and before gevent's patches.
