"""A login from a JWT file, which the client repeats whenever it needs a new token.

The rules are:

* A call whose token is rejected logs in, and then sends its request again. Concurrent calls share
  one login. If the call that runs the login is canceled, another one takes over.
* The nodes recognize the retry of a write only if it has the same token. All attempts of a request
  therefore use one token, and a write is sent with a new token only if it certainly had no effect.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, TypeVar

from secure_store.client._jwt_file import read_jwt
from secure_store.client.errors import Refused, SecureError, Unauthenticated, Unavailable
from secure_store.client.models import NewToken
from secure_store.vendor.nodekit.client.credentials import BearerToken, check_token
from secure_store.vendor.nodekit.client.runtime import forking

log = logging.getLogger(__name__)

T = TypeVar("T")

LOGIN_INTERVAL_S = 1.0  # The pause after a login that was refused, or whose token never worked.
MAX_LOGINS_PER_CALL = 10  # A call that is queued in a long burst can outlast several tokens.
# Waiting calls poll, because they may run in different threads, greenlets or event loops.
POLL_RANGE_S = (0.005, 0.2)

# The token for all attempts of the current request, and the object that has selected it.
_pinned_token: ContextVar[tuple[ClientToken, str] | None] = ContextVar("token", default=None)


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
        self._file = file
        self._request_token = request_token
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._latest = _Attempt()
        # The call that is logging in, by fork generation. A lock could be inherited while held.
        self._runners: dict[int, object] = {}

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
                    raise Unavailable("cannot log in again: timed out", definite=True)
                await self._sleep(pause_s)
                remaining_s -= pause_s  # Time during which this process was blocked does not count.
                pause_s = min(2 * pause_s, longest_pause_s)
        finally:
            if self._runners.get(generation) is call:
                del self._runners[generation]
        if self.token == token and (error := self._latest.error) is not None:
            if isinstance(error, Unavailable):  # The caller's own request has had no effect.
                raise Unavailable(f"cannot log in again: {error}", definite=True) from error
            body = {"error": "Authorization token required or invalid"}
            raise Unauthenticated(
                401, body | {"detail": f"cannot log in again: {error}"}
            ) from error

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
        """Return the token for the next attempt. Outside `call`, that is the token from `set`."""
        pinned = _pinned_token.get()
        return pinned[1] if pinned is not None and pinned[0] is self else super().get()

    async def call(self, send: Callable[[], Awaitable[T]]) -> T:
        """Run `send`, and repeat it after a new login if a node rejects the token."""
        logins_left = MAX_LOGINS_PER_CALL
        while (login := self.login) is not None:
            token = login.token
            pin = _pinned_token.set((self, token))
            try:
                result = await send()
                login.accepted_token = token
                return result
            except Unauthenticated as error:
                if not (error.definite and logins_left):
                    raise
            finally:
                with suppress(ValueError):  # Garbage collection can run this in another context.
                    _pinned_token.reset(pin)
            logins_left -= 1
            if self.login is login:
                await login.replace(token)
        return await send()
