"""The interfaces that the HTTP handlers require of the node and its parts.

They are protocols so that the API layer does not import the node. `Service` leads to all the
others, and `node/node.py` shows which class implements each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from enum import Enum
from pathlib import Path
from typing import Protocol

import aiohttp
import msgspec

from secure_store.api.events import EventHub, Subscriber
from secure_store.api.keys.shared_reads import SharedReads
from secure_store.api.keys.watch import WatchHub
from secure_store.core.access.limiter import AuthFailureLimiter
from secure_store.core.access.policy import PolicySet, Verb
from secure_store.core.access.policy_review import Policies
from secure_store.core.access.tokens import Principal, RoleSets, TokenSet
from secure_store.core.issuer_proxy import IssuerProxy
from secure_store.core.keyspace.changes import Change
from secure_store.core.keyspace.idempotency import ScopeHasher
from secure_store.core.keyspace.kv import KeyState
from secure_store.core.keyspace.plan import Write, WriteResult
from secure_store.core.replication.effects import PromotionResult
from secure_store.core.replication.lease import NO_LEASE
from secure_store.core.replication.records import Position
from secure_store.metrics import Metrics
from secure_store.vendor.nodekit.config.nat import Nat
from secure_store.vendor.nodekit.http.errors import Headers
from secure_store.vendor.nodekit.peers.cluster_clock import ClusterClock


class Listing(msgspec.Struct, frozen=True):
    """The response to `GET /list`.

    Attributes:
        keys: The keys, in sorted order. Example: ["app/password"]
        next: Pass this as `after` to get the next page. It is null at the end. Example:
            "app/password"
    """

    keys: tuple[str, ...]
    next: str | None


class VersionInfo(msgspec.Struct, frozen=True):
    """One version in the response to `GET /history`.

    Attributes:
        version: The version number. Example: 1
        created_ms: The time of creation, in UTC milliseconds. Example: 1767225600000
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        deleted_ms: The time of the soft deletion in UTC milliseconds, or null. Example:
            1767229200000
        destroyed: Whether the value has been removed permanently.
        readable: Whether `GET /get` returns this version.
    """

    version: int
    created_ms: int
    expires_ms: int | None
    deleted_ms: int | None
    destroyed: bool
    readable: bool


class Availability(Enum):
    """Whether a node's data can be served. Each value is the reason that a 503 gives."""

    SERVING = ""
    EMPTY = "this node is new and has not joined a cluster"  # It may still start its own.
    WAITING = "waiting for the primary to connect"
    CATCHING_UP = "catching up with the primary"
    NO_LEASE = NO_LEASE  # The replica may have taken over.
    CONFLICT = "the data directory conflicts with that of another node: see /readyz"
    UNVERIFIED = (
        "the data directory is a copy, and the replica has not confirmed that it is current"
    )


class PromotionRejectedError(Exception):
    """A promotion was rejected because it could lose data or create two primaries."""

    def __init__(self, promotion: PromotionResult) -> None:
        super().__init__(promotion.reason)
        self.promotion = promotion


class RotationRejectedError(Exception):
    """The keys cannot be rotated now."""


class Audit(Protocol):
    """The part of the audit log that the API uses."""

    @property
    def seq(self) -> int:
        """The sequence number of the last durable entry."""

    def unavailable_reason(self) -> str | None:
        """Return the reason why requests must be rejected now, or None."""

    def count_rejection(self) -> None:
        """Count a request that was rejected because the log is unavailable."""

    def append_read(
        self, action: str, addr: str, request_id: str, who: str, key: str, name: str, roles: str
    ) -> None:
        """Append the entry of a successful read."""

    def append(
        self,
        action: str,
        *,
        addr: str,
        outcome: str,
        request_id: str,
        status: int,
        who: str,
        key: str = "",
        name: str = "",
        roles: str = "",
        detail: str = "",
        urgent: bool = False,
    ) -> asyncio.Future[None] | None:
        """Append an entry. If `urgent`, return a future that completes when it is durable."""


class AuditAccess(Protocol):
    """Read access to the audit log."""

    def audit_key(self, key: str) -> str:
        """Return a key's name as the audit log records it."""

    async def entries(self, after_seq: int, limit: int) -> list[bytes]:
        """Return raw audit lines after entry `after_seq`."""

    async def search(self, text: str, before: int, limit: int) -> tuple[list[bytes], int | None]:
        """Return matching audit lines, newest first, and the start of the next page."""


class Checkpoints(Protocol):
    """The peer's audit checkpoints that this node stores."""

    def anchors_path(self) -> Path | None:
        """Return the path of the file with the peer's checkpoints, if it exists."""


class Authenticator(Protocol):
    """The validator of tokens, and the source of hashes under the cluster's token key."""

    def authenticate(self, token: str) -> Principal | None:
        """Return the principal for a token, or None if the token is not valid."""

    def is_still_valid(self, principal: Principal, *, at_head: bool = False) -> bool:
        """Return whether the principal's token is still valid. `at_head` adds undecided records."""

    def static_names(self) -> list[str]:
        """Return the names of this node's static tokens."""

    def new_token_hash(self, token: str) -> bytes:
        """Return the hash under which a token is stored."""

    def scope_hasher(self) -> ScopeHasher:
        """Return the hasher that scopes idempotency keys and sessions to a principal."""

    def forwarding_mac(self, address: str) -> str | None:
        """Return the MAC that vouches for a caller's address, or None without the cluster's key."""


class Authorizer(Protocol):
    """The checker of permissions."""

    def role_sets(self, principal: Principal) -> RoleSets:
        """Return the sets of roles that must each allow a request of the principal."""

    def allows(self, principal: Principal, verb: Verb, key: str, *, at_head: bool = False) -> bool:
        """Return whether the principal may perform `verb` on `key`, optionally also at the head."""

    def select_allowed(self, principal: Principal, verb: Verb, keys: set[str]) -> set[str]:
        """Return the keys that pass `allows`, without looking up the roles for each key."""

    def allows_below(self, principal: Principal, verb: Verb, folder: str) -> bool:
        """Return whether the principal may perform `verb` on any key below a folder."""

    def would_escalate(self, principal: Principal, roles: tuple[str, ...]) -> bool:
        """Return whether `roles` allow anything that the principal may not do."""

    def log_unauthenticated(self, action: str) -> None:
        """Log a request without a valid token."""

    def log_denied(self, principal: Principal, verb: Verb, key: str) -> None:
        """Log a denial and the rule that caused it."""


class StoredState(Protocol):
    """The result of all decided writes. No permissions are checked, so the caller must do so."""

    tokens: TokenSet
    policies: PolicySet
    token_key: bytes | None  # None until the cluster is bootstrapped.

    def state(self, key: str) -> KeyState | None:
        """Return a key's versions and settings, or None if it was never written."""

    def value(self, key: str, version: int) -> bytes | None:
        """Return the JSON text of a version, even an unreadable one. Never send it to a client."""

    def scan(self, prefix: str, after: str) -> Iterator[tuple[str, KeyState]]:
        """Iterate over the keys with this prefix after `after`. Do not await while iterating."""


class RoleMonitor(Protocol):
    """The check of each change of policy."""

    async def review(self, roles: Iterable[str], before: Policies, after: Policies) -> list[str]:
        """Return the warnings about a change of these roles."""

    def log_warnings(self, warnings: Iterable[str]) -> None:
        """Log the warnings about a change that has taken effect."""


class IssuerMonitor(Protocol):
    """The refresher of the keys of JWT issuers."""

    proxy: IssuerProxy | None

    async def refresh_on_demand(self, path: str) -> bool:
        """Refresh a mount's keys within the rate limit. Return False if the last fetch failed."""


class KeyReader(Protocol):
    """The reader of decided data. Only `list_keys` checks permissions."""

    def read(self, key: str, version: int | None) -> tuple[int, bytes] | None:
        """Return a key's version and JSON text, or None if that version is not readable.

        If `version` is None, the current version is read.
        """

    def is_readable(self, key: str, version: int, text: bytes, *, at_head: bool = False) -> bool:
        """Return whether `read` still returns a value that was read earlier or is in the log."""

    def is_unconfirmed(self, key: str) -> bool:
        """Return whether a write to this key from before a restart is still undecided."""

    def has_unconfirmed_writes(self) -> bool:
        """Return whether writes from before a restart are still undecided."""

    async def wait_until_decided(self, key: str, *, prefix: bool = False) -> None:
        """Wait until writes to this key or prefix from before a restart are decided."""

    def list_keys(
        self, principal: Principal, prefix: str, after: str, limit: int, *, deleted: bool = False
    ) -> Listing:
        """Return a page of the keys that the principal may list."""

    def cursor_key(self, after: str) -> str | None:
        """Return the key in an encrypted cursor, or None if `after` is not one."""

    def history(self, key: str) -> tuple[VersionInfo, ...] | None:
        """Return the retained versions of a key, or None."""

    def position(self) -> Position | None:
        """Return the position of the last decided record, or None if it is not known."""

    def records_after(
        self, seq: int, hash_digits: str
    ) -> list[tuple[tuple[Change, ...], Position]] | None:
        """Return the records decided after a record, or None if they cannot be replayed.

        A value in them may be sent to a client only if it passes `is_readable`.
        """


class WriteGate(Protocol):
    """The entry point of client writes. Its methods raise the errors of `core.keyspace.plan`."""

    async def write(self, write: Write) -> WriteResult:
        """Perform a write and wait until it is decided."""

    async def ensure_bootstrapped(self) -> None:
        """Make sure that the cluster and its token key exist."""


class KeyRotation(Protocol):
    """The rotation of the encryption keys."""

    async def rotate(self, *, master: bool) -> int:
        """Rotate the keys and return the new data key's ID, or raise `RotationRejectedError`."""


class Routing(Protocol):
    """This node's role, and the URLs of the other node."""

    @property
    def peer_id(self) -> str:
        """The peer's name, or "" if it is not known."""

    @property
    def nat(self) -> Nat:
        """The rule that identifies clients outside the nodes' network."""

    @property
    def has_pinned_peer(self) -> bool:
        """Whether the node was started with `--peer_cert`."""

    def accepts_writes(self) -> bool:
        """Return whether this node is the primary, or is new and may become one."""

    def availability(self) -> Availability:
        """Return whether this node's data can be served."""

    def conflict(self) -> str:
        """Return the error for writes while the availability is `CONFLICT`."""

    def is_degraded(self) -> bool:
        """Return whether this is a primary whose replica is disconnected or still catching up."""

    def primary_url(self) -> str | None:
        """Return the URL to which a replica redirects writes."""

    def connected_primary_url(self) -> str:
        """Return the URL of the primary that this node follows, or "" if the link is down."""

    def peer_headers(self) -> Headers:
        """Return the header with the URL at which clients reach the other node, if it is known."""


class Forwarder(Protocol):
    """The HTTP client with which a replica forwards requests."""

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send a request to the primary. The context raises a 503 if the primary is unreachable."""


class PeerProxy(Protocol):
    """The HTTP client that reads from the peer with the caller's own token."""

    async def get(self, target: str, authorization: str) -> tuple[int, bytes] | None:
        """Send a GET, and return the status and body, or None if the peer is unreachable."""


class DashboardFeed(Protocol):
    """The publisher of dashboard events."""

    def on_subscribe(self, subscriber: Subscriber) -> None:
        """Start sending dashboard events to a new subscriber."""

    def relay_peer_events(
        self, subscriber: Subscriber, headers: Mapping[str, str]
    ) -> AbstractContextManager[None]:
        """Relay the peer's dashboard events to a subscriber while the context is active."""


class Health(Protocol):
    """The node's reports about itself."""

    def not_ready_reason(self) -> str | None:
        """Return the reason why the node should receive no clients, or None."""

    def not_serving_reason(self) -> str | None:
        """Return the reason why the node cannot serve requests, or None."""

    def explain_missing_primary(self) -> str:
        """Return why this node does not follow a primary, and what to do."""

    def readiness_warnings(self) -> list[str]:
        """Return the problems that do not stop the node from serving requests."""

    def replication(self) -> dict[str, object]:
        """Return the body of `GET /replication`."""

    def status(self) -> dict[str, object]:
        """Return the body of `GET /status`."""

    def metrics_json(self) -> dict[str, object]:
        """Return the metrics as a dictionary."""

    def metrics_prometheus(self) -> bytes:
        """Return the metrics in the Prometheus text format."""


class Disk(Protocol):
    """The node's knowledge of damaged data."""

    def report_error(self, error: Exception) -> bool:
        """Record the damage that an error of a read shows. Return False if it shows none."""

    def can_repair(self) -> bool:
        """Return whether the other node is connected and has every write."""


class Service(Protocol):
    """The node, as seen by the HTTP handlers.

    The parts are properties, because a writable attribute would have to match its type exactly.
    """

    metrics: Metrics
    events: EventHub
    watches: WatchHub
    limiter: AuthFailureLimiter
    large_reads: SharedReads
    jwt_turns: asyncio.Semaphore  # See `jwt_login.login.LOGINS_PER_TURN`.

    @property
    def node_id(self) -> str:
        """The name of this node."""

    @property
    def clock(self) -> ClusterClock:
        """The clock of all stored times. Responses convert them with `to_unix_ms`."""

    @property
    def view(self) -> StoredState:
        """The decided data, without permission checks."""

    @property
    def audit(self) -> Audit:
        """The audit log."""

    @property
    def disk(self) -> Disk:
        """The monitor of the node's disk."""

    @property
    def audit_access(self) -> AuditAccess:
        """Read access to the audit log."""

    @property
    def checkpoints(self) -> Checkpoints:
        """The peer's audit checkpoints."""

    @property
    def authenticator(self) -> Authenticator:
        """The validator of tokens."""

    @property
    def authorizer(self) -> Authorizer:
        """The checker of permissions."""

    @property
    def role_monitor(self) -> RoleMonitor:
        """The check of each change of policy."""

    @property
    def issuers(self) -> IssuerMonitor:
        """The refresher of the keys of JWT issuers."""

    @property
    def reader(self) -> KeyReader:
        """The reader of decided data."""

    @property
    def writes(self) -> WriteGate:
        """The entry point of client writes."""

    @property
    def rotation(self) -> KeyRotation:
        """The rotation of the encryption keys."""

    @property
    def routing(self) -> Routing:
        """This node's role, and the URLs of the other node."""

    @property
    def forwarder(self) -> Forwarder:
        """The HTTP client for forwarded requests."""

    @property
    def peer_proxy(self) -> PeerProxy:
        """The HTTP client for the peer's audit log."""

    @property
    def dashboard(self) -> DashboardFeed:
        """The publisher of dashboard events."""

    @property
    def health(self) -> Health:
        """Readiness, status and metrics."""

    def reload_access_files(self, *, settle: bool) -> None:
        """Apply any changes to the tokens file and the policies file."""

    async def promote(self, *, force: bool) -> PromotionResult:
        """Promote this node, or raise `PromotionRejectedError`."""
