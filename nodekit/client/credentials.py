"""The token and the CA file of a client, both of which may be replaced while it runs."""

import inspect
import logging
import math
import os
import ssl
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ..config.reloading import Reloadable
from ..config.settings import ConfigError
from ..config.tls import client_context, describe_load_error
from ..exceptions import invalid_argument
from ..formats import encoding
from .runtime import forking
from .runtime.background import Waiter, start_thread_or_greenlet

log = logging.getLogger(__name__)

TOKEN_CACHE_S = 1.0  # How long the result of a token function is used, unless a node rejects it.
# How long a request waits for a token function before it uses the previous token.
TOKEN_WAIT_S = 0.02
# After this time, a call of a token function may be hung, so another may start beside it. The time
# doubles with each further call, which limits the number of threads.
HUNG_CALL_S = 5.0
# A node that has not yet reloaded its tokens file rejects a new token for up to this long.
TOKEN_ROLLOUT_S = 2.0
AUTH_STATUSES = (401, 403)

type Token = str | Callable[[], str | None]
"""A bearer token, or a function that returns the current one."""


class TokenState(NamedTuple):
    """Whether the token differs from a rejected one, and whether a node may not know it yet."""

    is_replaced: bool
    is_new: bool


class BearerToken:
    """The token that a client currently sends. Any thread may use this object.

    A token function may block, for example on a secret store that is down. After its first call, it
    therefore runs in a thread of its own, and requests use the previous token in the meantime.

    Attributes:
        is_dynamic: Whether the token comes from a function.

    Raises:
        InvalidArgument: The token is malformed, or is a coroutine function.
    """

    def __init__(self, source: Token | None = None) -> None:
        self._started_count = 0  # The number of the latest call in a thread.
        self._generation = forking.generation()  # Of the process in which that call started.
        self._calling_threads: set[int] = set()
        self._has_warned = False
        self.set(source)

    def set(self, source: Token | None) -> None:
        """Replace the token or its function. An exception from the function propagates."""
        if inspect.iscoroutinefunction(source):
            raise invalid_argument(
                "token must be a string or a regular function, not a coroutine function"
            )
        value = _call(source) if callable(source) else check_token(source)
        # The highest numbers of a call that has ended, and of one that has returned a token. The
        # results of calls before the latter are outdated.
        self._finished_count = self._value_number = self._started_count
        self._value, self._changed_s, self.source = value, -math.inf, source
        self.is_dynamic = callable(source)
        self._started_s = time.monotonic()  # When the latest call started.

    def get(self) -> str | None:
        """Return the token for the next request."""
        if self.is_dynamic:
            self._start_call(TOKEN_CACHE_S)
        return self._value

    async def compare(
        self,
        rejected: str | None,
        sleep: Callable[[float], Awaitable[None]],
        has_time: Callable[[], bool] = lambda: True,
    ) -> TokenState:
        """Compare the function's current token with one that a node has rejected.

        Unless the token has changed already, wait for a new call while `has_time` returns true. A
        call that is already running may have read the token before it was replaced.
        """
        earlier_count = self._started_count

        def is_outdated() -> bool:
            return (
                self.is_dynamic
                and self._value == rejected
                and self._finished_count <= earlier_count
            )

        # The function may itself use the client, for example to log in.
        while is_outdated() and threading.get_ident() not in self._calling_threads:
            self._start_call(0.0)
            if not (is_outdated() and has_time()):
                break
            await sleep(TOKEN_WAIT_S)
        return TokenState(
            is_replaced=self.is_dynamic and self._value != rejected,
            is_new=time.monotonic() - self._changed_s < TOKEN_ROLLOUT_S,
        )

    def _start_call(self, interval_s: float) -> None:
        """Call the function in a thread, unless a call is running or began within `interval_s`."""
        if self._generation != (generation := forking.generation()):
            # A forked child lacks its parent's threads, so their calls would never end.
            self._generation, self._finished_count = generation, self._started_count
            self._calling_threads.clear()  # The child's threads may get the same IDs.
        if running_count := self._started_count - self._finished_count:
            interval_s = HUNG_CALL_S * 2 ** (running_count - 1)
        if time.monotonic() - self._started_s < interval_s:
            return
        self._started_s, self._started_count = time.monotonic(), self._started_count + 1
        finished = Waiter()
        call = partial(copy_context().run, self._refresh, self._started_count, finished)
        # During shutdown, a new thread either cannot start or never runs.
        if not sys.is_finalizing() and not forking.is_uwsgi_master():
            with suppress(RuntimeError):
                start_thread_or_greenlet(call, "token function")
                finished.wait(TOKEN_WAIT_S)
                return
        call()

    def _refresh(self, number: int, finished: Waiter) -> None:
        """Call the function, and store its token. If that fails, keep the previous token."""
        source, thread = self.source, threading.get_ident()
        try:
            self._calling_threads.add(thread)
            value = _call(source) if callable(source) else source
            if value is None and self._value is not None:  # A file may be in the middle of a write.
                raise ValueError("the new token is empty")
        except Exception as error:  # noqa: BLE001 - the previous token may still be valid
            if not self._has_warned:
                self._has_warned = True
                reason = f"{type(error).__name__}: {error}"  # `repr` could show a file's content.
                log.warning(
                    "cannot read the token, keeping the previous one: %s (a token function must "
                    "work in any thread)",
                    reason,
                )
        else:
            self._has_warned = False
            if number > self._value_number:
                self._value_number = number
                if value != self._value:
                    self._value, self._changed_s = value, time.monotonic()
        finally:
            self._calling_threads.discard(thread)
            self._finished_count = max(self._finished_count, number)
            finished.set()


def check_token(token: object) -> str | None:
    """Return a bearer token unchanged, or raise `InvalidArgument` without revealing it."""
    if token is None or (
        isinstance(token, str) and token.isascii() and token.isprintable() and token.strip()
    ):
        return token
    raise invalid_argument("the token must be a non-empty string of printable ASCII characters")


def _call(source: Callable[[], str | None]) -> str | None:
    """Return a function's token. It often comes from a file, so remove the final line break."""
    token = source()
    return check_token((encoding.strip(token) or None) if isinstance(token, str) else token)


def follow_token_file(path: Path, read: Callable[[Path], str | None]) -> Token | None:
    """Return the `token` argument for a file. An exception from the first `read` propagates.

    A pipe can be read only once, so its token is fixed.
    """
    token = check_token(read(path))
    absolute_path = path.absolute()
    return (lambda: read(absolute_path)) if path.is_file() else token


class CaFile(os.PathLike[str]):
    """A file with trusted certificates, which is loaded again after it has changed.

    Raises:
        InvalidArgument: The file cannot be loaded now. After a later failure, the previous
            certificates stay in use.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        name = os.fspath(path)
        self._path = Path(path).expanduser().absolute()  # The program may change its directory.
        try:
            self._context = Reloadable(f"certificates in {name}", [self._path], self._load)
        except ConfigError as error:
            raise invalid_argument(f"cannot load the CA file {name}: {error}") from None

    def __fspath__(self) -> str:
        return str(self._path)

    def __call__(self, url: str) -> ssl.SSLContext:
        """Return the context for a new connection to any URL."""
        self._context.poll(settle=False)
        return self._context.value

    def _load(self) -> ssl.SSLContext:
        try:
            return client_context(self._path)
        except OSError as error:
            raise ConfigError(describe_load_error(error)) from None
