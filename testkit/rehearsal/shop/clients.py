"""The clients that each process of the shop shares among its threads."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lock_manager.blocking import LockClient
from message_queue.blocking import QueueClient
from secure_store.blocking import SecureClient, Unauthenticated, Unavailable

# A function as the token lets the operator replace the file without a restart.
locks = LockClient(token=Path("lock.token").read_text)
queue = QueueClient(token=Path("queue.token").read_text)
store = SecureClient()


def log_in() -> None:
    """Log in to the secure store with the AppRole's current secret ID."""
    credentials = json.loads(Path("shop.secret").read_text())
    store.login(credentials["role_id"], credentials["secret_id"])


def read_setting(key: str) -> Any:
    """Return a secret without which a process cannot start. Wait for the store if necessary."""
    while True:
        try:
            log_in()
            return store.get(key).value
        except Unavailable as error:
            print(f"waiting for the secure store: {error}")
            time.sleep(1)


def with_login[T](call: Callable[[], T]) -> T:
    """Call the secure store, and log in again if the token has expired or was revoked."""
    try:
        return call()
    except Unauthenticated:
        log_in()
        return call()
