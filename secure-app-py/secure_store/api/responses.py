"""The schemas of response bodies, for `/openapi.json`.

The class names appear in that document as schema names, from which clients generate code, so they
must not change.

Handlers on the hot path build their JSON by hand. `tests/cluster/test_openapi.py` checks the
responses of a running pair against these schemas.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from secure_store.api.service import Listing as Listing
from secure_store.api.service import VersionInfo
from secure_store.core.messages import Mode, Role
from secure_store.core.policy import Rule, Verb

Count = Annotated[int, Meta(ge=0)]
Ok = Literal["ok"]


class _StrictResponse(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class for responses that have no additional fields."""


class Refusal(msgspec.Struct, frozen=True):
    """An error response. `error` is a stable message, and other fields vary."""

    error: str


class Problem(msgspec.Struct, frozen=True):
    """An error response in RFC 9457 format, sent for `Accept: application/problem+json`."""

    type: str
    title: str
    status: int
    detail: str
    instance: str


class Value(_StrictResponse, frozen=True):
    """The response to `GET /get`."""

    key: str
    value: msgspec.Raw


class Stored(_StrictResponse, frozen=True):
    """The response to `POST /set`."""

    status: Ok
    key: str
    value: msgspec.Raw


class Changed(_StrictResponse, frozen=True):
    """The response to `POST /delete`, `/undelete` and `/destroy`."""

    status: Ok
    key: str


class Transacted(_StrictResponse, frozen=True):
    """The response to `POST /txn`, with the resulting version of each operation."""

    status: Ok
    versions: tuple[Count, ...]


class History(_StrictResponse, frozen=True):
    """The response to `GET /history`, oldest version first."""

    key: str
    versions: tuple[VersionInfo, ...]


class AuditPage(_StrictResponse, frozen=True):
    """The response to `GET /audit`.

    For a search, pass `before` to get the next page. It is null if there are no older entries.
    """

    entries: tuple[dict[str, str | int], ...]
    before: Count | msgspec.UnsetType | None = msgspec.UNSET


class Rights(_StrictResponse, frozen=True):
    """Whether a token may read the audit log, the policies and the token list."""

    audit: bool
    policies: bool
    tokens: bool


class Whoami(_StrictResponse, frozen=True):
    """The response to `GET /whoami`. `expires_ms` is in UTC milliseconds, or null for never."""

    node: str  # The node that responded.
    name: str
    roles: tuple[str, ...]
    expires_ms: Count | None
    may_see: Rights
    may_write: bool  # Whether a rule of the token's roles allows writing any key.


class TokenInfo(_StrictResponse, frozen=True):
    """A token without its secret. Times are UTC milliseconds, and null means never."""

    accessor: str
    name: str
    roles: tuple[str, ...]
    created_ms: Count
    expires_ms: Count | None
    uses_left: Count | None  # Null means unlimited.
    parent: str | None


class Tokens(_StrictResponse, frozen=True):
    """The response to `GET /tokens`. `total` and `next` are present if `limit` was given."""

    tokens: tuple[TokenInfo, ...]
    total: Count | None = None
    next: str | None = None


class TokenMade(_StrictResponse, frozen=True):
    """A new token, which cannot be retrieved again.

    `undefined_roles` is present if some of the token's roles have no policy.
    """

    status: Ok
    token: str
    accessor: str
    expires_ms: Count | None
    undefined_roles: list[str] | msgspec.UnsetType = msgspec.UNSET


class TokenRenewed(_StrictResponse, frozen=True):
    """The response to `POST /tokens/self/renew`. `expires_ms` is null for never."""

    status: Ok
    expires_ms: Count | None


class Capabilities(_StrictResponse, frozen=True):
    """The response to `GET /capabilities`: what the caller may do with a key."""

    key: str
    verbs: list[Verb]


class TokenRevoked(_StrictResponse, frozen=True):
    """The response to `DELETE /tokens` and `DELETE /tokens/self`."""

    status: Ok
    accessor: str


class Policies(_StrictResponse, frozen=True):
    """The response to `GET /policies`."""

    roles: dict[str, tuple[Rule, ...]]


class Policy(_StrictResponse, frozen=True):
    """The response to `GET /policies/{role}`."""

    role: str
    rules: tuple[Rule, ...]


class PolicyPut(_StrictResponse, frozen=True):
    """The response to `PUT /policies/{role}`."""

    status: Ok
    role: str


class PolicyVerdict(_StrictResponse, frozen=True):
    """The response to `GET /policies/{role}/check`. `rule` is null if no rule matches."""

    role: str
    verb: Verb
    key: str
    allowed: bool
    rule: Rule | None


class Promoted(_StrictResponse, frozen=True):
    """The response to `POST /admin/promote`."""

    status: Ok
    epoch: Count
    seq: Count
    forced: bool


class Rotated(_StrictResponse, frozen=True):
    """The response to `POST /admin/rotate`."""

    status: Ok
    data_key: Count
    node: str
    master: bool


class Peer(_StrictResponse, frozen=True):
    """The name and URL of the peer. They are empty if unknown."""

    id: str
    url: str


class WitnessStatus(_StrictResponse, frozen=True):
    """The node's view of the witness. `reason` explains why `failover_ready` is false."""

    url: str
    reachable: bool
    failover_ready: bool  # Whether the replica would take over if the primary failed now.
    reason: str | None


class Replication(_StrictResponse, frozen=True, kw_only=True):
    """The response to `GET /replication`.

    `in_step` is true while a write must reach both nodes before it is acknowledged. `replica_lag`
    is present only on a connected primary. It counts records, and is null if unknown.
    """

    role: Role
    cluster_id: str
    epoch: Count
    mode: Mode
    in_step: bool
    degraded: bool
    last_seq: Count
    durable_seq: Count
    shown_seq: Count  # The last record that is visible to reads.
    link: str  # A value of `core.pair.Phase`, or "down".
    last_contact_ms_ago: Count | None
    peer: Peer
    refused: str | None  # Why the nodes are incompatible, or null if they are not.
    apart: str | None  # Why the nodes are disconnected, or null while they are connected.
    sealed: bool  # Whether the primary has stopped writing for a handover.
    replica_lag: int | msgspec.UnsetType | None = msgspec.UNSET
    witness: WitnessStatus | msgspec.UnsetType = msgspec.UNSET  # Present only with --witness.


class AuditState(_StrictResponse, frozen=True):
    """The state of this node's audit log, and of the peer's checkpoints that this node stores."""

    seq: Count
    failure: str | None
    peer_anchor_seq: Count | None


class Status(Replication, frozen=True, kw_only=True):
    """The response to `GET /status`."""

    id: str
    url: str
    audit: AuditState
    data_key: Count
    data_keys: Annotated[tuple[Count, ...], Meta(min_length=1)]
    resealing: bool  # Whether rows are being re-encrypted after a key rotation.
    demo_tokens: bool


class Alive(_StrictResponse, frozen=True):
    """The response to `GET /healthz`."""

    status: Literal["alive"]


class Ready(_StrictResponse, frozen=True):
    """The response to `GET /readyz`."""

    status: Literal["ready"]


class Counters(msgspec.Struct, frozen=True):
    """The response to `GET /metrics`: counters, gauges and recent latencies in milliseconds."""

    requests: Count
    latency_ms: dict[str, dict[str, float]]
