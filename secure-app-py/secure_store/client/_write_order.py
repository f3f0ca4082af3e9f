"""The choice of a write's session, which keeps a late request from replacing a later write.

The nodes reject a request once its session has changed something with a higher number. A write
therefore continues the session of an unresolved write to one of its keys. Until it has succeeded,
it stands for the keys of that earlier write too.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from secure_store.client.errors import Refused, Unavailable
from secure_store.vendor.nodekit.client.numbering import REUSED_KEY_STATUS, RequestNumbering
from secure_store.vendor.nodekit.client.runtime import forking
from secure_store.vendor.nodekit.client.unresolved import UnresolvedWrites


class WriteOrder:
    """The sessions of one client, and its unresolved writes. Threads may share this object."""

    def __init__(self) -> None:
        self._numbering = RequestNumbering()
        self._unresolved = UnresolvedWrites[str]()  # A write is known by its idempotency key.
        self._generation = forking.generation()

    @contextmanager
    def number(self, keys: Collection[str]) -> Iterator[str]:
        """Yield the idempotency key for a write that changes `keys` if the block succeeds."""
        if (generation := forking.generation()) != self._generation:
            # A child must not continue the sessions of its parent.
            self._unresolved, self._generation = UnresolvedWrites(), generation
        if self._unresolved.keys and keys and (earlier := self._take_earlier(keys)):
            idempotency_key, earlier_keys = earlier
            try:
                yield idempotency_key
            except BaseException as error:
                if not (isinstance(error, Refused) and error.status == REUSED_KEY_STATUS):
                    self._unresolved.add(idempotency_key, earlier_keys.union(keys))
                raise
            return
        request = self._numbering.open()
        try:
            yield request.key
        except BaseException as error:
            if keys and not (isinstance(error, Refused | Unavailable) and error.definite):
                self._unresolved.add(request.key, keys)
            else:
                request.close(error.status if isinstance(error, Refused) else None)
            raise
        request.close()

    def _take_earlier(self, keys: Collection[str]) -> tuple[str, frozenset[str]] | None:
        """Remove an unresolved write. Return its session's next idempotency key, and its keys."""
        for write in self._unresolved.find(keys):
            if earlier_keys := self._unresolved.discard(write):
                session, _, number = write.rpartition(":")
                return f"{session}:{int(number) + 1}", earlier_keys
        return None
