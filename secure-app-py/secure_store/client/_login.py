"""A login from a JWT file, which the client repeats whenever it needs a new token.

The rules are:

* A call whose token is rejected logs in, and then sends its request again. Concurrent calls share
  one login. If the call that runs the login is canceled, another one takes over.
* The nodes recognize the retry of a write only if it has the same token. All attempts of a request
  therefore use one token, and a write is sent with a new token only if it certainly had no effect.
* The application may repeat a write with its own idempotency key. If the token has been replaced
  since the key's first use, the call raises `Unauthenticated` instead of applying the write again.
"""

import logging
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple

from secure_store.client._jwt_file import read_jwt
from secure_store.client.errors import (
    Refused,
    SecureError,
    Unauthenticated,
    Unavailable,
    Untrusted,
)
from secure_store.client.models import NewToken
from secure_store.vendor.nodekit.client.credentials import BearerToken, check_token
from secure_store.vendor.nodekit.client.runtime import forking
from secure_store.vendor.nodekit.exceptions import MAY_STILL_RUN

log = logging.getLogger(__name__)


LOGIN_INTERVAL_S = 1.0  # The pause after a login that was refused, or whose token never worked.
MAX_LOGINS_PER_CALL = 10  # A call that is queued in a long burst can outlast several tokens.
MAX_REMEMBERED_KEYS = 10_000
# Waiting calls poll, because they may run in different threads, greenlets or event loops.
POLL_RANGE_S = (0.005, 0.2)
_LOGIN_FAILED = "cannot log in again"
_INVALID_TOKEN = "Authorization token required or invalid"  # noqa: S105 - a message

# The token for all attempts of the current request, and the object that has selected it.
_pinned_token: ContextVar[tuple[ClientToken, str | None] | None] = ContextVar("token", default=None)


def is_failed_login(error: Unavailable) -> bool:
    """Return whether a node has rejected the token, and no node has completed a new login."""
    return not isinstance(error, Untrusted) and str(error).startswith(_LOGIN_FAILED)


class _Attempt(NamedTuple):
    """The outcome of a repeated login."""

    jwt: str = ""  # The JWT that a node has accepted or refused, or "" if no node has.
    ended_s: float = -math.inf  # On the monotonic clock.
    error: Exception | None = None


class FileLogin:
    """A login that can be repeated. Threads, event loops and forked processes may share it.

    Args:
        file: The absolute path of the file with the JWT.
        request_token: Exchanges a JWT for a token.
        first_token: The result of the application's own login.
        sleep: Pauses the calling task or thread, or raises `Unavailable` if the client is closed.
        timeout_s: The client's timeout.

    Attributes:
        token: The token of the latest successful login.
        accepted_token: The token of the latest successful call, or None before the first one.
        key_tokens: The token that sent each of the application's recent idempotency keys.
    """

    def __init__(
        self,
        file: Path,
        request_token: Callable[[str], Awaitable[NewToken]],
        first_token: NewToken,
        sleep: Callable[[float], Awaitable[None]],
        timeout_s: float,
    ) -> None:
        self.token = first_token.token
        self.accepted_token: str | None = None
        self.key_tokens: OrderedDict[str, str] = OrderedDict()
        self._file = file
        self._request_token = request_token
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._latest = _Attempt()
        # The call that is logging in, by fork generation. A lock could be inherited while held.
        self._runners: dict[int, object] = {}

    def bind_key(self, key: str, token: str) -> bool:
        """Record that `token` sends an idempotency key, and return whether the key is new.

        Raises:
            Unauthenticated: An earlier token has sent the key. The next call may use the key again.
        """
        is_new = key not in self.key_tokens
        if self.key_tokens.setdefault(key, token) != token:
            self.key_tokens.pop(key, None)
            detail = (
                f"the token that first sent the idempotency key {key!r} has ended. Check whether "
                "that write took effect, because another call would apply it again"
            )
            raise Unauthenticated(401, {"error": _INVALID_TOKEN, "detail": detail}, definite=False)
        if len(self.key_tokens) > MAX_REMEMBERED_KEYS:
            self.key_tokens.popitem(last=False)
        return is_new

    async def replace(self, token: str) -> None:
        """Log in, unless another call replaces `token` first.

        Raises:
            Unauthenticated: The login was refused, or the file cannot be read.
            Unavailable: No node completed the login in time.
        """
        previous, generation, call = self._latest, forking.generation(), object()
        pause_s, longest_pause_s = POLL_RANGE_S
        remaining_s = self._timeout_s + LOGIN_INTERVAL_S
        try:
            while self.token == token and self._latest is previous:
                if self._runners.get(generation) is call:
                    self._latest = await self._log_in()
                    break
                if self._runners.setdefault(generation, call) is call:
                    continue  # Another thread may have finished a login since the check above.
                if remaining_s <= 0:
                    raise Unavailable(f"{_LOGIN_FAILED}: timed out", definite=True)
                await self._sleep(pause_s)
                remaining_s -= pause_s  # Time during which this process was blocked does not count.
                pause_s = min(2 * pause_s, longest_pause_s)
        finally:
            if self._runners.get(generation) is call:
                del self._runners[generation]
        if self.token == token and (error := self._latest.error) is not None:
            if isinstance(error, Unavailable):  # The caller's own request has had no effect.
                reason = str(error).removesuffix(f". {MAY_STILL_RUN}")
                raise type(error)(f"{_LOGIN_FAILED}: {reason}", definite=True) from error
            body = {"error": _INVALID_TOKEN, "detail": f"{_LOGIN_FAILED}: {error}"}
            raise Unauthenticated(401, body) from error

    async def _log_in(self) -> _Attempt:
        latest = self._latest
        try:
            jwt = read_jwt(self._file)
            pause_s = latest.ended_s + LOGIN_INTERVAL_S - time.monotonic()
            if jwt == latest.jwt and pause_s > 0:
                if latest.error is not None:
                    return latest
                if self.token != self.accepted_token:
                    await self._sleep(pause_s)
            new_token = await self._request_token(jwt)
            check_token(new_token.token)
        except (SecureError, OSError, ValueError) as error:
            return _Attempt(jwt if isinstance(error, Refused) else "", time.monotonic(), error)
        self.token = new_token.token
        log.debug("logged in again with %s", self._file)
        return _Attempt(jwt, time.monotonic())


class ClientToken(BearerToken):
    """The token of a client, which comes from the application or from a `FileLogin`.

    Attributes:
        login: The login that supplies the tokens, or None if the client does not repeat a login.
    """

    login: FileLogin | None = None

    def get(self) -> str | None:
        """Return the token that `pin` has selected, or else the one that was passed to `set`."""
        pinned = _pinned_token.get()
        return pinned[1] if pinned is not None and pinned[0] is self else super().get()

    @contextmanager
    def pin(self, token: str | None) -> Iterator[None]:
        """Send the requests of the current task or thread with `token`."""
        pin = _pinned_token.set((self, token))
        try:
            yield
        finally:
            with suppress(ValueError):  # Garbage collection can run this in another context.
                _pinned_token.reset(pin)

    async def call[T](self, send: Callable[[], Awaitable[T]], key: str = "") -> T:
        """Run `send`, and repeat it after a new login if a node rejects the token.

        `key` is the request's idempotency key, if the application has chosen one.
        """
        logins_left = MAX_LOGINS_PER_CALL
        while (login := self.login) is not None:
            token = login.token
            is_new_key = key and login.bind_key(key, token)
            try:
                with self.pin(token):
                    result = await send()
                login.accepted_token = token
                return result
            except Unauthenticated as error:
                if not (error.definite and logins_left):
                    raise
                if is_new_key:  # The key has had no effect, so the next token may send it.
                    login.key_tokens.pop(key, None)
            logins_left -= 1
            if self.login is login:
                await login.replace(token)
        return await send()
