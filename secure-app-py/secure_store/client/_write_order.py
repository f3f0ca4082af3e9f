"""The cancellation of unresolved writes, which keeps a late request from replacing a later write.

An empty transaction uses up its idempotency key. Before a write, the client sends one with the
idempotency key and the token of each unresolved write to the same keys. The nodes then reject any
late copy of that write.
"""

from collections.abc import Awaitable, Callable, Collection

from secure_store.client._login import ClientToken
from secure_store.client.errors import Misconfigured, Refused, Unavailable
from secure_store.vendor.nodekit.client.unresolved import UnresolvedWrites
from secure_store.vendor.nodekit.exceptions import MAY_STILL_RUN

# With 401 or 403, the token cannot write. With 422, the write was applied or superseded. With 400,
# the primary runs 0.8.0, and cannot cancel writes.
_FINAL_STATUSES = (400, 401, 403, 422)


class WriteOrder:
    """The unresolved writes of one client. Threads may share this object.

    Args:
        token: The client's token.
        cancel: Sends an empty transaction with the given idempotency key.
    """

    def __init__(self, token: ClientToken, cancel: Callable[[str], Awaitable[object]]) -> None:
        self._token = token
        self._cancel = cancel
        self._unresolved = UnresolvedWrites[tuple[str, str | None]]()  # Idempotency key and token.

    async def send[T](
        self,
        send: Callable[[bool], Awaitable[T]],
        idempotency_key: str | None,
        keys: Collection[str],
    ) -> T:
        """Run `send` for a write of `keys`. It receives whether an earlier copy may run."""
        if self._unresolved.keys:
            await self._cancel_earlier(idempotency_key, keys)
        if idempotency_key is None:
            return await send(False)
        write = idempotency_key, self._token.get()
        try:
            result = await send(write in self._unresolved.keys)
        except BaseException as error:
            if not (isinstance(error, Refused | Unavailable) and error.definite):
                self._unresolved.add(write, keys)
                # A token function may have replaced a rejected token during the call.
                self._unresolved.add((idempotency_key, self._token.get()), keys)
            raise
        self._unresolved.discard(write)
        return result

    async def _cancel_earlier(self, idempotency_key: str | None, keys: Collection[str]) -> None:
        for earlier_key, token in self._unresolved.find(keys):
            if earlier_key == idempotency_key:  # The application is repeating that write.
                continue
            try:
                with self._token.pin(token):
                    await self._cancel(earlier_key)
            except (Refused, Unavailable) as error:
                if not (isinstance(error, Refused) and error.status in _FINAL_STATUSES):
                    reason = str(error).removesuffix(f". {MAY_STILL_RUN}")
                    error_class = type(error) if isinstance(error, Misconfigured) else Unavailable
                    raise error_class(
                        f"not sent, because an earlier write could still replace it: {reason}",
                        definite=True,
                    ) from None
            self._unresolved.discard((earlier_key, token))
