"""The schemas of response bodies, for `/openapi.json`.

The class names appear in that document as schema names, from which clients generate code, so they
must not change.

Handlers on the hot path build their JSON by hand. `tests/cluster/test_openapi.py` checks the
responses of a running pair against these schemas.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from secure_store.core.access.policy import Rule, Verb
from secure_store.core.replication.messages import Mode, Role
from secure_store.node.results import Listing as Listing
from secure_store.node.results import VersionInfo
from secure_store.vendor.nodekit.lifecycle.facts import DirectoryStatus

type Count = Annotated[int, Meta(ge=0)]
type Ok = Literal["ok"]


class _StrictResponse(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class for responses that have no additional fields."""


class _ErrorDetails(msgspec.Struct, frozen=True, kw_only=True):
    """The optional fields of an error in either format.

    Attributes:
        definite: With 503, false if the request may have taken effect despite the error.
        reason: With 503, why the node cannot serve the request. Example: "catching up with the
            primary"
        primary: With 421, the primary's URL, or null if it is not known. Example:
            "https://127.0.0.1:8000"
        current_version: With 409 or 412, the key's current version. Example: 2
        index: The position of the operation that has failed in a transaction. Example: 0
        field: The name of the invalid field. Example: "key"
        max_bytes: The size limit that a value exceeds. Example: 1048576
        limit: The size limit that the request body exceeds, in bytes. Example: 2097152
        epoch: After a rejected promotion, this node's epoch. Example: 1
        seq: After a rejected promotion, the number of this node's last record. Example: 42
        last_contact_ms_ago: After a rejected promotion, the time since the last contact with the
            primary, or null if it is not known. Example: 5000
    """

    definite: bool | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    primary: str | UnsetType | None = UNSET
    current_version: int | UnsetType = UNSET
    index: int | UnsetType = UNSET
    field: str | UnsetType = UNSET
    max_bytes: int | UnsetType = UNSET
    limit: int | UnsetType = UNSET
    epoch: int | UnsetType = UNSET
    seq: int | UnsetType = UNSET
    last_contact_ms_ago: int | UnsetType | None = UNSET


class Refusal(_ErrorDetails, frozen=True):
    """An error response, which may have further fields with details.

    Attributes:
        error: A fixed string that identifies the kind of error. Example: "Invalid field"
        detail: An explanation for people, whose wording may change. Example: "must be printable"
    """

    error: str
    detail: str | UnsetType = UNSET


class Problem(_ErrorDetails, frozen=True):
    """An error response in RFC 9457 format, sent for `Accept: application/problem+json`.

    Attributes:
        type: The type of the problem. Example: "about:blank"
        title: The name of the HTTP status. Example: "Not Found"
        status: The HTTP status. Example: 404
        detail: The `error` of the plain JSON format. Example: "Key not found"
        instance: The path of the request. Example: "/get"
    """

    type: str
    title: str
    status: int
    detail: str
    instance: str


class Value(_StrictResponse, frozen=True):
    """The response to `GET /get`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        value: The value, which may be any JSON. Example: "s3cret"
    """

    key: str
    value: msgspec.Raw


class Stored(_StrictResponse, frozen=True):
    """The response to `POST /set`.

    Attributes:
        status: Always `ok`.
        key: The name of the secret. Example: "app/password"
        value: The value, which may be any JSON. Example: "s3cret"
    """

    status: Ok
    key: str
    value: msgspec.Raw


class Changed(_StrictResponse, frozen=True):
    """The response to `POST /delete`, `/undelete` and `/destroy`.

    Attributes:
        status: Always `ok`.
        key: The name of the secret. Example: "app/password"
    """

    status: Ok
    key: str


class Transacted(_StrictResponse, frozen=True):
    """The response to `POST /txn`.

    Attributes:
        status: Always `ok`.
        versions: The resulting version of each operation's key. Example: [2, 1]
    """

    status: Ok
    versions: tuple[Count, ...]


class History(_StrictResponse, frozen=True):
    """The response to `GET /history`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        versions: The retained versions, oldest first.
        default_ttl_ms: The lifetime of a new version that has no `ttl_ms`. It is present only if
            the key has Vault's setting `delete_version_after`. Example: 3600000
    """

    key: str
    versions: tuple[VersionInfo, ...]
    default_ttl_ms: int | msgspec.UnsetType = msgspec.UNSET


class AuditPage(_StrictResponse, frozen=True):
    """The response to `GET /audit`.

    Attributes:
        entries: The entries, as they are stored in the audit log. Example: [{"seq": 7, "action":
            "get", "key": "app/password", "who": "demo:user", "outcome": "allowed"}]
        before: For a search, the `before` of the next page, or null if there are no older entries.
            Example: 7
    """

    entries: tuple[dict[str, str | int], ...]
    before: Count | msgspec.UnsetType | None = msgspec.UNSET


class Rights(_StrictResponse, frozen=True):
    """Whether a token may read the audit log, the policies and the token list.

    Attributes:
        audit: Whether the token may read the audit log.
        policies: Whether the token may read and change policies.
        tokens: Whether the token may list, create and revoke tokens.
    """

    audit: bool
    policies: bool
    tokens: bool


class Whoami(_StrictResponse, frozen=True):
    """The response to `GET /whoami`.

    Attributes:
        node: The node that responded. Example: "nodeA"
        name: The token's identity in the audit log. Example: "token:1f3a9c0d5e7b2468"
        roles: The token's roles. Example: ["user"]
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        may_see: The administrative data that the token may read.
        may_write: Whether a rule of the token's roles allows writing any key.
    """

    node: str
    name: str
    roles: tuple[str, ...]
    expires_ms: Count | None
    may_see: Rights
    may_write: bool


class TokenInfo(_StrictResponse, frozen=True):
    """A token without its secret.

    Attributes:
        accessor: The public identifier of the token. Example: "1f3a9c0d5e7b2468"
        name: A label for the token list and the audit log. Example: "ci"
        roles: The token's roles. Example: ["user"]
        created_ms: The time of creation, in UTC milliseconds. Example: 1767225600000
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        uses_left: The number of remaining requests, or null for unlimited. Example: 100
        parent: The accessor of the token that created it, or the name of a static token, an
            AppRole or a JWT role. Example: "file:ops"
        limited_by: The roles of its creators and adopters, which permanently limit the token.
            Example: ["admin"]
        ended: Whether the token is rejected because this node's tokens file lacks one of its static
            ancestors.
    """

    accessor: str
    name: str
    roles: tuple[str, ...]
    created_ms: Count
    expires_ms: Count | None
    uses_left: Count | None
    parent: str | None
    limited_by: list[str]
    ended: bool


class Tokens(_StrictResponse, frozen=True):
    """The response to `GET /tokens`.

    Attributes:
        tokens: The tokens.
        total: The number of all tokens. It is present if `limit` was given. Example: 250
        next: Pass this as `after` to get the next page. It is null at the end. Example:
            "1f3a9c0d5e7b2468"
        static: The names of this node's static tokens. It is present if `limit` was given.
            Example: ["file:ops"]
    """

    tokens: tuple[TokenInfo, ...]
    total: Count | None = None
    next: str | None = None
    static: list[str] | None = None


class TokenMade(_StrictResponse, frozen=True):
    """A new token.

    Attributes:
        status: Always `ok`.
        token: The secret, which cannot be retrieved again. Example: "sst_..."
        accessor: The public identifier of the token. Example: "1f3a9c0d5e7b2468"
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
        undefined_roles: Present if some of the roles have no policy, and therefore grant nothing.
            Example: ["biling"]
    """

    status: Ok
    token: str
    accessor: str
    expires_ms: Count | None
    undefined_roles: list[str] | msgspec.UnsetType = msgspec.UNSET


class TokenRenewed(_StrictResponse, frozen=True):
    """The response to `POST /tokens/self/renew`.

    Attributes:
        status: Always `ok`.
        expires_ms: The expiry time in UTC milliseconds, or null for never. Example: 1767229200000
    """

    status: Ok
    expires_ms: Count | None


class Capabilities(_StrictResponse, frozen=True):
    """The response to `GET /capabilities`.

    Attributes:
        key: The name of the secret. Example: "app/password"
        verbs: What the caller may do with the key. Example: ["read", "list"]
    """

    key: str
    verbs: list[Verb]


class TokenRevoked(_StrictResponse, frozen=True):
    """The response to `DELETE /tokens` and `DELETE /tokens/self`.

    Attributes:
        status: Always `ok`.
        accessor: The public identifier of the token. Example: "1f3a9c0d5e7b2468"
        warnings: Present if the accessor names a static token that a node may still accept.
            Example: ["file:ops itself is still valid on node b"]
    """

    status: Ok
    accessor: str
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class TokensAdopted(_StrictResponse, frozen=True):
    """The response to `POST /tokens/adopt`.

    Attributes:
        status: Always `ok`.
        tokens: The number of adopted tokens, without their descendants. Example: 12
        approles: The number of AppRoles that were adopted or had secret IDs adopted. Example: 2
        more: Whether the request must be repeated to adopt the rest. Example: false
        limited_by: The roles that permanently limit the adopted credentials. Example: ["admin"]
        jwt_entries: The number of adopted JWT roles and mounts, omitted if it is 0. Example: 2
    """

    status: Ok
    tokens: int
    approles: int
    more: bool
    limited_by: list[str]
    jwt_entries: int | msgspec.UnsetType = msgspec.UNSET


class Policies(_StrictResponse, frozen=True):
    """The response to `GET /policies`.

    Attributes:
        roles: The rules of each role.
        stored: The roles whose policies were set through the API. Example: ["billing"]
    """

    roles: dict[str, tuple[Rule, ...]]
    stored: list[str]


class Policy(_StrictResponse, frozen=True):
    """The response to `GET /policies/{role}`.

    Attributes:
        role: The name of the role. Example: "billing"
        rules: The rules of the role. The most specific rule that matches a request decides.
    """

    role: str
    rules: tuple[Rule, ...]


class PolicyPut(_StrictResponse, frozen=True):
    """The response to `PUT /policies/{role}` and `DELETE /policies/{role}`.

    Attributes:
        status: Always `ok`.
        role: The name of the role. Example: "billing"
        warnings: Present if a rule has no effect, if the role allows more or denies less than
            before, or if the policy overrides a role in the policies file. Example:
            ["this policy overrides the role 'billing' in the policies file"]
    """

    status: Ok
    role: str
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET


class PolicyVerdict(_StrictResponse, frozen=True):
    """The response to `GET /policies/{role}/check`.

    Attributes:
        role: The name of the role. Example: "billing"
        verb: The operation. Example: "read"
        key: The key that was tested. Example: "billing/db"
        allowed: Whether the role allows the operation.
        rule: The rule that decides, or null if no rule matches.
    """

    role: str
    verb: Verb
    key: str
    allowed: bool
    rule: Rule | None


class Promoted(_StrictResponse, frozen=True):
    """The response to `POST /admin/promote`.

    Attributes:
        status: Always `ok`.
        epoch: The epoch, which increases with every promotion. Example: 2
        seq: The last record of the previous epoch. Example: 42
        forced: Whether the promotion needed `force`.
    """

    status: Ok
    epoch: Count
    seq: Count
    forced: bool


class Rotated(_StrictResponse, frozen=True):
    """The response to `POST /admin/rotate`.

    Attributes:
        status: Always `ok`.
        data_key: The ID of the new data key. Example: 2
        node: The node whose keys were rotated. Example: "nodeA"
        master: Whether the master key was replaced too.
    """

    status: Ok
    data_key: Count
    node: str
    master: bool


class Peer(_StrictResponse, frozen=True):
    """The other node of the pair.

    Attributes:
        id: Its name, which is empty if unknown. Example: "nodeB"
        url: Its URL, which is empty if unknown. Example: "https://127.0.0.1:8001"
    """

    id: str
    url: str


class WitnessStatus(_StrictResponse, frozen=True):
    """The node's view of the witness.

    Attributes:
        url: The URL of the witness. Example: "https://127.0.0.1:8002"
        reachable: Whether the witness responds to this node.
        failover_ready: Whether the replica would take over if the primary failed now.
        reason: Why `failover_ready` is false, or null. Example: null
    """

    url: str
    reachable: bool
    failover_ready: bool
    reason: str | None


class Replication(_StrictResponse, frozen=True, kw_only=True):
    """The response to `GET /replication`.

    Attributes:
        role: The role of this node. Example: "primary"
        cluster_id: The ID of the cluster, which is empty until the node has joined one. Example:
            "e0dc74e8535d3c6df886b5b5b301e831"
        epoch: The epoch, which increases with every promotion. Example: 2
        mode: Whether the primary continues alone (`available`) or rejects writes (`strict`) while
            the replica is unreachable.
        in_step: Whether a write must reach both nodes before it is acknowledged.
        degraded: Whether this is a primary whose replica is not in step. Example: false
        last_seq: The last record in this node's log. Example: 42
        durable_seq: The last record that is on this node's disk. Example: 42
        shown_seq: The last record that is visible to reads. Example: 42
        link: The phase of the link to the peer: `down`, `live` on a primary whose replica is in
            step, `following` on a replica, or a step in between. Example: "live"
        last_contact_ms_ago: The time since the peer's last message, or null if there was none.
            Example: 87
        peer: The other node.
        refused: Why the nodes are incompatible, or null if they are not. Example: null
        apart: Why the nodes are disconnected, or null while they are connected. Example: null
        sealed: Whether the primary has stopped writing for a handover. Example: false
        replica_lag: The number of records that the replica lacks, or null if unknown. It is present
            only on a connected primary. Example: 0
        witness: The state of the witness. It is present only with `--witness`.
    """

    role: Role
    cluster_id: str
    epoch: Count
    mode: Mode
    in_step: bool
    degraded: bool
    last_seq: Count
    durable_seq: Count
    shown_seq: Count
    link: str
    last_contact_ms_ago: Count | None
    peer: Peer
    refused: str | None
    apart: str | None
    sealed: bool
    replica_lag: int | msgspec.UnsetType | None = msgspec.UNSET
    witness: WitnessStatus | msgspec.UnsetType = msgspec.UNSET


class AuditState(_StrictResponse, frozen=True):
    """The state of this node's audit log, and of the peer's checkpoints that this node stores.

    Attributes:
        seq: The last durable entry of this node's audit log. Example: 120
        failure: Why the log cannot be written, or null. Example: null
        peer_anchor_seq: The last entry of the peer's log that a stored checkpoint covers, or null.
            Example: 32
    """

    seq: Count
    failure: str | None
    peer_anchor_seq: Count | None


class Status(Replication, frozen=True, kw_only=True):
    """The response to `GET /status`.

    Attributes:
        id: The name of this node. Example: "nodeA"
        url: The URL of this node. Example: "https://127.0.0.1:8000"
        audit: The state of the audit log.
        disk_problem: What is wrong with this node's disk or how far its repair is, or null.
            Example: null
        directory: The state of the data directory.
        data_key: The ID of the data key that encrypts new rows. Example: 1
        data_keys: The IDs of all data keys in the keyring. Example: [1]
        resealing: Whether rows are being re-encrypted after a key rotation. Example: false
        demo_tokens: Whether the public demo tokens are accepted.
    """

    id: str
    url: str
    audit: AuditState
    disk_problem: str | None
    directory: DirectoryStatus
    data_key: Count
    data_keys: Annotated[tuple[Count, ...], Meta(min_length=1)]
    resealing: bool
    demo_tokens: bool


class Alive(_StrictResponse, frozen=True):
    """The response to `GET /healthz`.

    Attributes:
        status: Always `alive`.
    """

    status: Literal["alive"]


class Ready(_StrictResponse, frozen=True):
    """The response to `GET /readyz`.

    Attributes:
        status: Always `ready`.
        cluster_id: The ID of the node's cluster. Omitted until the members have agreed on one.
            Example: "9f2c41d07be35a68"
        warnings: Problems that do not stop the node from serving. Omitted if there are none.
            Example: ["The replica is not in step, so new writes are stored on one disk only."]
    """

    status: Literal["ready"]
    cluster_id: str = ""
    warnings: list[str] = []


class Counters(msgspec.Struct, frozen=True):
    """The response to `GET /metrics`, which also has further counters and gauges.

    Attributes:
        requests: The number of responses since the node started. Example: 1200
        latency_ms: Percentiles of recent request latencies, in milliseconds. Example: {"request":
            {"p50": 0.2, "p99": 1.5}}
    """

    requests: Count
    latency_ms: dict[str, dict[str, float]]


class OpenApiDocument(msgspec.Struct, frozen=True):
    """The response to `GET /openapi.json`, which has the usual further fields.

    Attributes:
        openapi: The version of the OpenAPI specification. Example: "3.1.0"
    """

    openapi: str
