"""Keep an up-to-date copy of an application's settings.

Usage: python live_settings.py             # prints the settings whenever they change
       secure-store set app/color blue

In an application, run the last loop in a thread, and assign each dictionary to a variable. That
variable keeps the last settings during an outage. A dictionary can briefly contain only part of a
transaction, so store values that must match in one key. Do not print real secrets.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import closing

from secure_store.blocking import Misconfigured, SecureClient, Unavailable


def follow(store: SecureClient, prefix: str) -> Iterator[dict[str, object]]:
    """Yield the current settings, and again after each change."""
    while True:
        try:
            # The watch starts before the first read, so no change can fall between the two.
            with closing(store.watch(prefix)) as changes:
                while True:
                    # A key that is deleted during this call is left out, and raises no `NotFound`.
                    entries = store.get_prefix(prefix)
                    yield {key.removeprefix(prefix): entry.value for key, entry in entries.items()}
                    # Reading again is correct after every kind of change, including `lost`.
                    next(changes)
        except Misconfigured:
            raise
        except Unavailable as error:
            logging.getLogger("settings").warning("keeping the last settings: %s", error)
            time.sleep(1)


if __name__ == "__main__":
    # The replica could return a value that is older than the change that the watch has reported.
    with SecureClient(read_from="primary") as store:
        for settings in follow(store, "app/"):
            print(settings, flush=True)
