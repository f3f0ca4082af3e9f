"""The arguments and lock factories that the asyncio client and the blocking client share."""

import math
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from lock_manager.client import specs
from lock_manager.client.identity import derive_client_id, new_client_id
from lock_manager.client.ownership import check_owner
from lock_manager.client.specs import DEFAULT_TTL_MS, DEFAULT_WAIT_MS, LockSpec
from lock_manager.vendor.nodekit.client.arguments import Duration, Tls, Urls, to_seconds
from lock_manager.vendor.nodekit.client.credentials import Token
from lock_manager.vendor.nodekit.client.runtime import forking
from lock_manager.vendor.nodekit.client.settings import read_settings

SERVICE = "lock_manager"
DEFAULT_TIMEOUT_S = 30.0

type Asks = Sequence[str | Mapping[str, Any]]
type SpecSource = LockSpec | Callable[..., LockSpec]
"""A request for locks, or a function that derives one from a decorated function's arguments."""


class BaseClient[L](ABC):
    """The part of a lock client that performs no I/O. `L` is the type of its lock objects."""

    def __init__(
        self,
        urls: Urls | None = None,
        *,
        client_id: str | None = None,
        token: Token | None = None,
        tls: Tls | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Create a client. It connects when it is first used.

        Args:
            urls: The addresses of one or more nodes, as a list or a comma-separated string. The
                other nodes are discovered. Default: `$LOCK_MANAGER_URL`, or `127.0.0.1:8000`.
            client_id: The ID under which locks are held. The default consists of the host name, the
                process ID and a random part. Two clients must never use the same ID. When several
                callers request one lock, some of them use the ID `<client_id>.<suffix>`.
            token: The bearer token, or a function that returns the current one. Default:
                `$LOCK_MANAGER_TOKEN`.
            tls: A TLS context, or the path of a CA file. Default: `$LOCK_MANAGER_CA`, or the
                system's trusted certificates.
            timeout: How long to keep retrying a request while no node can serve it. Default: 30 s.

        Raises:
            InvalidArgument: An argument or environment variable is invalid.
        """
        forking.check()
        self._tls_argument = tls
        self._settings = read_settings(SERVICE, urls, token, tls)
        self._timeout_s = to_seconds(DEFAULT_TIMEOUT_S if timeout is None else timeout, "timeout")
        self._has_default_id = not client_id
        self.client_id = specs.check_name(client_id, "client_id") if client_id else new_client_id()
        self._reset()
        _clients.add(self)

    @property
    def client_id(self) -> str:
        """The ID under which the cluster knows this client."""
        forking.check()
        return self._client_id

    @client_id.setter
    def client_id(self, client_id: str) -> None:
        forking.check()
        self._client_id = client_id

    def __repr__(self) -> str:
        return f"<LockClient {self.client_id}>"

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        client_id = None if self._has_default_id else self.client_id
        # A TLS context cannot be pickled, so the copy loads the CA file again.
        arguments = {
            "urls": self._settings.urls,
            "token": self._settings.token.source,
            "tls": self._tls_argument,
            "timeout": self._timeout_s,
        }
        return _copy_client, (type(self), client_id, arguments)

    def lock(
        self,
        name: str | Callable[..., str],
        *,
        lock_type: str = "exclusive",
        permits: int | None = None,
        limit: int | None = None,
        wait_ms: float | None = DEFAULT_WAIT_MS,
        ttl_ms: float | None = DEFAULT_TTL_MS,
        wait: Duration | None = None,
        ttl: Duration | None = None,
        min_hold: Duration | None = None,
        value: str | None = None,
        reentrant: bool = False,
        owner: Hashable = None,
    ) -> L:
        """Return a lock, to use in a `with` statement, as a decorator or through `acquire`.

        The lease is renewed automatically while the lock is held, after a third of `ttl` and at
        least every 10 s. The client detects a forced release at its next renewal, or when it
        releases the lock. freezegun stops the renewals, so use time-machine in tests.

        A waiting request keeps its position in the queue even behind a proxy that closes idle
        connections, as long as the proxy's timeout is at least one second.

        Args:
            name: The name of the lock. For a decorator, this may be a function that returns the
                name and takes the same arguments as the decorated function.
            lock_type: `"exclusive"`, `"shared"` or `"semaphore"`.
            permits: For a semaphore, the number of permits to take. The default is 1.
            limit: For a semaphore, its total number of permits.
            wait_ms: `wait` in milliseconds. None waits without a limit.
            ttl_ms: `ttl` in milliseconds. With None there is no lease, so the lock stays held if
                this process dies.
            wait: How long to wait for the lock. With 0, fail immediately if it is held. With
                `math.inf`, wait without a limit. Default: 10 s.
            ttl: The duration of the lease. Default: 10 s.
            min_hold: How long after the grant the lock stays unavailable to all clients, even if it
                is released earlier or this process dies.
            value: A string of up to 1,024 bytes that other clients can read with `leader`.
            reentrant: Whether to share the hold if the caller already has the lock.
            owner: Any hashable value. This client's locks with equal owners count as one caller,
                on whichever thread or task they are used. By default, a hold belongs to the thread
                or task that acquired it.

        Returns:
            A `Lock`, which is not acquired yet.

        Raises:
            InvalidArgument: An argument is invalid.

        Ownership:
            1. A hold's owner is `owner`, or else the calling task, thread or greenlet, in its
               `contextvars` context.
            2. A block, a decorated call and a handle each release exactly their own hold.
            3. `release` and `held` use the owner's latest hold. `Lock.held` has the details.
            4. A request that conflicts with a hold of its own owner raises `NestedLock`. Permits
               and shared holds do not conflict with each other.
            5. `reentrant=True` shares the owner's open block instead. It shares a hold from
               `acquire` only with `owner`, and otherwise raises `AmbiguousHold`.

            The jobs of a `ThreadPoolExecutor` thread are therefore one owner, and so are a thread
            and its suspended generators. Give a job or a generator its own `owner` if its hold
            outlives a call, or moves to another thread or task. The hold of a decorated generator
            belongs to the caller that has last resumed it.

        Reentry:
            A reentrant request shares only a hold that is already granted. Two concurrent requests
            of one owner take turns, so acquire the outer hold before you start the tasks that
            reenter it. The inner request cannot add `min_hold`, `value` or `permits`.

            Reentry does not convert a lock. An exclusive request inside a shared hold raises
            `NestedLock`, and a shared request inside an exclusive hold stays exclusive.

            With `owner`, reentry also works across callers. For example, a pytest fixture that
            yields inside `with client.lock("db", owner=request.node)` lets its test enter
            `client.lock("db", owner=request.node, reentrant=True)`.
        """
        options = specs.build_options(
            wait=wait,
            wait_ms=wait_ms,
            ttl=ttl,
            ttl_ms=ttl_ms,
            min_hold=min_hold,
            value=value,
            reentrant=reentrant,
        )
        item: dict[str, Any] = {"lock_type": lock_type}
        if permits is not None:
            item["permits"] = permits
        if limit is not None:
            item["limit"] = limit
        return self._bind(name, partial(specs.single_lock, item=item, options=options), owner)

    def locks(
        self,
        asks: Asks | Callable[..., Asks],
        *,
        wait_ms: float | None = DEFAULT_WAIT_MS,
        ttl_ms: float | None = DEFAULT_TTL_MS,
        wait: Duration | None = None,
        ttl: Duration | None = None,
        min_hold: Duration | None = None,
        value: str | None = None,
        reentrant: bool = False,
        owner: Hashable = None,
    ) -> L:
        """Return a lock that acquires several locks atomically.

        Args:
            asks: The locks to acquire. Each is either a name, for an exclusive lock, or a mapping
                with `lock_name` and optionally `lock_type`, `permits` and `limit`. For a decorator,
                this may be a function that returns the list.
            wait_ms: See `lock`.
            ttl_ms: See `lock`.
            wait: See `lock`.
            ttl: See `lock`.
            min_hold: See `lock`.
            value: See `lock`.
            reentrant: See `lock`.
            owner: See `lock`.

        Returns:
            A `Lock`, which is not acquired yet.

        Raises:
            InvalidArgument: An argument is invalid.
        """
        options = specs.build_options(
            wait=wait,
            wait_ms=wait_ms,
            ttl=ttl,
            ttl_ms=ttl_ms,
            min_hold=min_hold,
            value=value,
            reentrant=reentrant,
        )
        return self._bind(asks, partial(specs.several_locks, options=options), owner)

    def campaign(
        self,
        name: str,
        value: str | None = None,
        *,
        ttl: Duration | None = None,
        wait: Duration | None = None,
        owner: Hashable = None,
    ) -> L:
        """Return a lock whose holder is the leader of an election.

        Candidates become the leader in the order of their arrival. Leaving the block resigns.

        Args:
            name: The name of the election, which is also the name of its lock.
            value: What `leader` and `observe` report while this client leads, such as its address.
            ttl: How long the election stays without a leader if this process dies. Default: 10 s.
            wait: How long to wait for the leadership. By default there is no limit.
            owner: See `lock`.

        Returns:
            A `Lock`, which is not acquired yet.
        """
        wait_ms = specs.STANDBY_WAIT_MS if wait in (None, math.inf) else DEFAULT_WAIT_MS
        return self.lock(name, value=value, ttl=ttl, wait=wait, wait_ms=wait_ms, owner=owner)

    @abstractmethod
    def _create_lock(self, source: SpecSource, owner: Hashable) -> L:
        """Return this client's kind of lock object."""

    @abstractmethod
    def _reset(self) -> None:
        """Set the state of a client that has no connections and holds no locks."""

    @abstractmethod
    def _detach_after_fork(self) -> None:
        """Discard the parent's connections and locks in a forked child."""

    def _bind(self, target: object, describe: Callable[[object], LockSpec], owner: Hashable) -> L:
        check_owner(owner)
        if callable(target):
            return self._create_lock(
                lambda *args, **kwargs: describe(target(*args, **kwargs)), owner
            )
        return self._create_lock(describe(target), owner)

    def _change_id(self) -> None:
        """Switch to a new ID, so that requests and locks with the old ID cannot interfere."""
        self.client_id = (
            new_client_id() if self._has_default_id else derive_client_id(self.client_id)
        )


def require_spec(source: SpecSource) -> LockSpec:
    """Return a lock's request, unless it depends on the arguments of a decorated function."""
    if isinstance(source, LockSpec):
        return source
    raise TypeError("a lock whose name is a function can be used only as a decorator")


def check_decorated[F](function: F | None, args: Sequence[Any], kwargs: Mapping[str, Any]) -> F:
    """Return the function to decorate, or raise `TypeError` if a lock got any other arguments.

    A bare `@client.lock` takes the decorated function for one that computes the name. The lock then
    replaces that function, and receives its calls.
    """
    if args or kwargs or not (isinstance(function, classmethod) or callable(function)):
        raise TypeError(
            'a lock needs a name: decorate the function with @client.lock("name") or '
            '@client.locks(["a", "b"]), instead of a bare @client.lock or @client.locks'
        )
    return cast("F", function)


def spec_for_call(source: SpecSource, args: Sequence[Any], kwargs: Mapping[str, Any]) -> LockSpec:
    """Return a lock's request for one call of the function that it decorates."""
    return source if isinstance(source, LockSpec) else source(*args, **kwargs)


def _copy_client[L](
    client_class: type[BaseClient[L]], client_id: str | None, arguments: dict[str, Any]
) -> BaseClient[L]:
    return client_class(client_id=client_id and derive_client_id(client_id), **arguments)


_clients: weakref.WeakSet[BaseClient[Any]] = weakref.WeakSet()


@forking.after_fork
def _after_fork_in_child() -> None:
    for client in list(_clients):
        client._detach_after_fork()
        client._change_id()
