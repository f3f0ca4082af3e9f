"""The tables of docs/limits.md agree with the constants, schemas and defaults in the code.

Each row has one entry in `expected_limits`, under the row's heading. The entry's key is a part of
the row's first cell, and its value lists the numbers of the column "Limit" in their order. The test
ignores all other words. It converts sizes to bytes and durations to milliseconds.
"""

import dataclasses
import re
from fractions import Fraction
from importlib import import_module
from typing import Any

import msgspec
import pytest

from scripts.tests.sandbox import ROOT

PAGE = ROOT / "docs/limits.md"
SECOND_MS, HOUR_MS, DAY_MS = 1000, 3_600_000, 86_400_000
YEAR_MS = 365 * DAY_MS
UNITS = {
    "%": Fraction(1, 100),
    "KiB": 1 << 10,
    "MiB": 1 << 20,
    "GiB": 1 << 30,
    "s": SECOND_MS,
    "minute": 60 * SECOND_MS,
    "hour": HOUR_MS,
    "day": DAY_MS,
    "year": YEAR_MS,
}
# For example "1,024", "1.5", "7/8", "2^63 − 1", "75%" or "12 hours".
_NUMBER = re.compile(
    r"(?P<base>\d+(?:[,./]\d+)*)(?:\^(?P<exponent>\d+)(?: − (?P<subtrahend>\d+))?)?"
    rf"(?: ?(?P<unit>{'|'.join(UNITS)})s?(?!\w))?"
)
_LINK_TARGET = re.compile(r"\]\([^)]*\)")

type Limits = dict[str, dict[str, list[Any]]]


class Package:
    """Access to the limits in one package. Names are relative to it, as in "api.schemas.Name"."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self, name: str) -> Any:
        """Return an attribute of a module."""
        module, _, attribute = name.rpartition(".")
        return getattr(import_module(f"{self._name}.{module}"), attribute)

    def default(self, field: str) -> Any:
        """Return the default of a node's setting."""
        return {f.name: f.default for f in dataclasses.fields(self("config.Config"))}[field]

    def bound(self, name: str, field: str = "") -> int:
        """Return the largest value or length that a msgspec type, or a struct's field, accepts."""
        info: Any = msgspec.inspect.type_info(self(name))
        if field:
            info = {f.name: f.type for f in info.fields}[field]
        if isinstance(info, msgspec.inspect.Metadata):
            info = info.type
        (bound,) = {
            getattr(option, constraint, None)
            for option in getattr(info, "types", [info])
            for constraint in ("le", "max_length")
        } - {None}
        assert isinstance(bound, int)
        return bound


def same(*values: Any) -> Any:
    """Return the value of several limits for which a row gives one number."""
    assert len(set(values)) == 1, f"these limits share a row of {PAGE.name}, but differ: {values}"
    return values[0]


kit, lock, queue, cache, store = map(
    Package, ("nodekit", "lock_manager", "message_queue", "mesi_cache", "secure_store")
)


def usable_descriptor_share() -> Fraction:
    return 1 - Fraction(str(kit("system.process.RESERVED_DESCRIPTOR_FRACTION")))


def common_limits() -> Limits:
    share = usable_descriptor_share()
    store_share = share * (1 - Fraction(1, store("server.HANDSHAKE_DESCRIPTORS_DIVISOR")))
    stall_s = same(
        kit("http.application.BODY_TIMEOUT_S"),
        kit("http.server.WRITE_TIMEOUT_S"),
    )
    return {
        "Limits of every node": {
            "URL": [kit("http.server.MAX_TARGET_BYTES")],
            "all headers": [kit("http.server.MAX_HEAD_BYTES")],
            "nesting": [kit("http.json_body.MAX_DEPTH")],
            "/events": [kit("http.events.MAX_SUBSCRIBERS")],
            "Client connections": [share, store_share, kit("system.process.DESCRIPTOR_LIMITS")[0]],
            "handshakes": [kit("http.tls_listener.MAX_PENDING_HANDSHAKES")],
            "idle": [kit("http.server.IDLE_TIMEOUT_S") * SECOND_MS],
            "time to send": [kit("http.server.HEAD_TIMEOUT_S") * SECOND_MS],
            "stall": [stall_s * SECOND_MS],
        },
    }


def lock_limits() -> Limits:
    ttl_ms = lock.bound("api.schemas.Ttl")
    tokens = lock.bound("api.schemas.Tokens"), lock.bound("api.schemas.AcquireBody", "holding")
    raft_fields = msgspec.structs.fields(lock("core.raft.settings.RaftConfig"))
    return {
        "Lock names, leases and waits": {
            "name": [lock("api.schemas.MAX_NAME_BYTES")],
            "value": [lock("api.schemas.MAX_VALUE_BYTES")],
            "ttl_ms": [ttl_ms, ttl_ms - ttl_ms % YEAR_MS],
            "wait_ms": [lock("api.schemas.MAX_WAIT_MS")],
            "acquire": [lock("api.schemas.MAX_LOCKS_PER_REQUEST")],
            "permits": [lock.bound("api.schemas.Permits")],
            "Fencing tokens": [same(*tokens)],
            "/locks": [lock.bound("api.schemas.LocksQuery", "most")],
            "watch": [lock("core.locks.views.MAX_WATCHED_HOLDERS")],
            "body": [lock.default("max_body_bytes")],
        },
        "Load on a lock node": {
            "Connections": [1 - Fraction(1, lock("server.RESERVED_CONNECTIONS_DIVISOR"))],
            "leader": [lock("node.pending.MAX_INBOX_REQUESTS")],
            "sessions": [
                lock("core.locks.dedup.MAX_CACHED_REPLIES"),
                lock("core.locks.dedup.MAX_SESSIONS"),
            ],
            "snapshot": [f.default for f in raft_fields if f.name == "max_snapshot_bytes"],
        },
    }


def queue_limits() -> Limits:
    message, settings = "api.schemas.MessageBody", "api.schemas.SettingsBody"
    budget = "node.partition.memory_budget"
    memory_limit = queue(f"{budget}.MemoryBudget")(queue.default("memory_bytes")).limit
    share, ceiling = queue(f"{budget}.MAX_SHARE"), queue(f"{budget}.CEILING_FACTOR")
    return {
        "Message size, delays and queue length": {
            "body": [queue.default("max_body_bytes")],
            "in a queue": [queue.bound(settings, "max_length")],
            "name": [queue("core.delivery.message.MAX_NAME_BYTES")],
            "group_id": [same(queue.bound(message, "dedupe_id"), queue.bound(message, "group_id"))],
            "credit": [same(queue("core.operations.MAX_BATCH"), queue("api.frames.MAX_CREDIT"))],
            "priority": [queue.bound(message, "priority")],
            "wait_ms": [queue("core.operations.MAX_WAIT_MS")],
            "visibility_ms": [
                same(
                    queue.bound(settings, "visibility_ms"),
                    queue("core.delivery.message.MAX_LEASE_MS"),
                )
            ],
            "delay_ms": [queue.bound(message, "delay_ms")],
            "ttl_ms": [same(queue.bound(message, "ttl_ms"), queue.bound(settings, "retention_ms"))],
            "max_deliveries": [queue.bound(settings, "max_deliveries")],
            "dead_letter": [queue("node.service.MAX_DEAD_LETTER_CHAIN")],
            "redrive": [queue("node.partition.dead_letters._MAX_SKIPPED")],
        },
        "The memory limit": {
            "memory": [
                1 + queue(f"{budget}.METADATA_FACTOR"),
                queue(f"{budget}.MIN_METADATA_BYTES"),
                memory_limit,
            ],
            "warning": [Fraction(str(queue(f"{budget}.WARNING_FRACTION")))],
            "reserve": [ceiling - 1, (ceiling - 1) * memory_limit],
            "small queue": [share, share * (ceiling - 1) * memory_limit],
        },
        "Topics and filters": {
            "of a topic": [queue("core.delivery.topics.MAX_SUBSCRIPTIONS")],
            "times": [queue("core.delivery.topics.MAX_COPIES")],
            "`filter`": [
                queue("core.filter_conditions.MAX_CONDITIONS"),
                queue("core.topic_filter.MAX_FILTER_BYTES"),
                queue("core.topic_filter.MAX_OR_DEPTH"),
                queue("core.topic_filter.MAX_POLICY_DEPTH"),
            ],
            "costly": [queue("node.topics.publishing.MAX_MATCH_WAIT_S") * SECOND_MS],
        },
        "Load on a queue node": {
            "disk": [queue("node.node.MAX_QUEUED_BYTES")],
            "owner": [
                queue("node.routing.routing.MAX_WAITING"),
                queue("node.routing.routing.MAX_WAITING_BYTES"),
            ],
            "Forwarded": [queue("node.routing.forwarding.MAX_FORWARDS")],
            "polls": [queue("node.partition.partition_leader.MAX_LONG_POLLS")],
            "Streams": [queue("api.stream.MAX_STREAMS")],
            "Subscriptions": [queue("api.stream.MAX_SUBSCRIPTIONS")],
            "Unanswered": [queue("api.stream.MAX_IN_FLIGHT")],
            "frame": [queue("api.frames.MAX_ITEMS")],
            "Members": [queue("core.messages.MAX_MEMBERS"), queue("core.messages.MAX_NODES")],
        },
    }


def cache_limits() -> Limits:
    idempotency_keys = cache("core.directory.idempotency.MAX_ENTRIES")
    return {
        "Keys, values and load on a cache node": {
            "body": [cache.default("max_body_bytes")],
            "A key": [cache("core.stored_form.MAX_KEY_BYTES")],
            "TTL": [cache.bound("api.schemas.Ttl")],
            "/clear": [cache("core.stored_form.MAX_PREFIX_BYTES")],
            "/mwrite": [cache("api.schemas.MAX_BATCH")],
            "response": [cache("api.routes.MAX_READ_BYTES")],
            "increment": [
                cache.bound("api.schemas.Incr", "by"),
                cache("core.records.MAX_INTEGER"),
            ],
            "in flight": [cache("node.client_calls.MAX_CALLS")],
            "idempotency": [
                idempotency_keys,
                cache("node.client_calls.CLAIM_TTL_MS"),
                idempotency_keys * cache("core.directory.idempotency.BACKUP_FACTOR"),
            ],
            "write sessions": [
                cache("core.directory.write_sessions.MAX_SESSIONS"),
                cache("core.directory.write_sessions.SESSION_RETENTION_MS"),
            ],
            "not accepted": [cache("storage.main_memory.MAX_UNSAVED_KEYS")],
            "Redis": [cache("core.stored_form.MAX_VALUE_BYTES")],
        },
        "Near caches": {
            "A client's": [
                cache("core.near.borrower.MAX_BYTES"),
                cache("client.serializers.MAX_VERIFIED_BYTES"),
            ],
            "encoded": [cache("core.near_messages.MAX_COPY_BYTES")],
            "from one node": [
                cache("core.near.lender.MAX_LOANS"),
                cache("core.near.lender.MAX_COPIES"),
            ],
            "lends": [cache("core.near.lender.MAX_LOAN_BYTES")],
            "clients": [cache("core.near.lender.MAX_SESSIONS")],
        },
    }


def store_limits() -> Limits:
    quotas = "core.access.token_quotas"
    page_queries = ("ListQuery", "TokensQuery", "AuditQuery")
    responses = store("core.keyspace.idempotency.MAX_CACHED_RESPONSES")
    responses_per_s = responses * SECOND_MS // store("api.keys.operations.IDEMPOTENCY_TTL_MS")
    relay_divisor = store("witness.server.CONNECTIONS_DIVISOR")
    return {
        "Secrets and transactions": {
            "prefix": [
                same(
                    store("core.access.policy.MAX_KEY_BYTES"),
                    store.bound("api.schemas.Key"),
                    store.bound("api.schemas.ListQuery", "prefix"),
                )
            ],
            "A value": [
                store("api.schemas.MAX_VALUE_BYTES"),
                store("vault.terraform.MAX_STATE_BYTES"),
            ],
            "body": [store.default("max_body_bytes")],
            "integer": [store("vendor.nodekit.formats.json_codec.MAX_DIGITS")],
            "Versions": [store("core.keyspace.kv.DEFAULT_MAX_VERSIONS")],
            "TTL": [store("api.schemas.MAX_TTL_MS")],
            "transaction": [store("core.keyspace.plan.MAX_TXN_OPS")],
            "A page": [same(*(store.bound(f"api.schemas.{q}", "limit") for q in page_queries))],
            "work": [
                store("node.key_reader.MAX_SCANNED_KEYS"),
                store("node.audit_access.MAX_SEARCHED_ENTRIES"),
            ],
            "Idempotency-Key": [store("api.keys.operations.MAX_IDEMPOTENCY_KEY_CHARACTERS")],
        },
        "The number of tokens": {
            "AppRole": [store(f"{quotas}.MAX_TOKENS_PER_LOGIN_ROLE")],
            "Descendants": [store(f"{quotas}.MAX_TOKENS_PER_OWNER")],
            "All tokens": [store(f"{quotas}.MAX_QUOTA_TOKENS"), store(f"{quotas}.MAX_TOKENS")],
            "warning": [Fraction(store(f"{quotas}.WARNING_PERCENT"), 100)],
        },
        "Tokens, roles and logins": {
            "Invalid tokens": [
                store("core.access.limiter.MAX_INVALID"),
                store("core.access.limiter.WINDOW_MS"),
            ],
            "static": [
                store("storage.static_access.MIN_TOKEN_LENGTH"),
                store("api.pipeline.access.MAX_TOKEN_CHARACTERS"),
            ],
            "name": [
                same(
                    store("core.access.policy.MAX_ROLE_CHARACTERS"),
                    store.bound("api.schemas.TokenName"),
                )
            ],
            "Rules": [store("core.access.policy.MAX_RULES")],
            "Roles": [store("api.schemas.MAX_ROLES")],
            "Secret IDs": [store("api.credentials.approle_registry.MAX_SECRET_IDS")],
            "ancestors": [store("api.credentials.token_lifecycle.MAX_CEILINGS")],
            "comparison": [store("core.access.privilege_check.MAX_STEPS")],
        },
        "JWT login": {
            "size": [store("api.credentials.jwt_verifier.MAX_JWT_CHARACTERS")],
            "PEM": [store("node.logins.issuer_keys.MAX_TRIED_KEYS")],
            "RSA": [
                store("node.logins.issuer_keys.MIN_RSA_BITS"),
                store("node.logins.issuer_keys.MAX_RSA_BITS"),
            ],
            "bound_claims": [store("api.credentials.jwt_registry.MAX_BOUND_VALUES")],
            "claim_mappings": [store("vault.jwt_roles.MAX_CLAIM_MAPPINGS")],
            "mapped": [store("api.credentials.jwt_login.MAX_LABEL_CHARACTERS")],
            "fetch": [
                store("node.logins.issuer.FETCH_TIMEOUT_S") * SECOND_MS,
                store("node.logins.issuer.MAX_DOCUMENT_BYTES"),
                store("node.logins.issuer.MAX_KEYS"),
            ],
        },
        "Watches and load on a store node": {
            "watches": [store("node.watch.MAX_WATCHERS")],
            "Changes": [
                same(
                    store("node.watch.MAX_QUEUED_RECORDS"),
                    store("storage.view.MAX_REPLAY_RECORDS"),
                ),
                store("storage.view.MAX_REPLAY_BYTES"),
            ],
            "Writes": [store("core.replication.pair.MAX_WAITING_WRITES")],
            "Idempotency": [responses, responses_per_s - responses_per_s % 100],
            "relay": [usable_descriptor_share() / relay_divisor],
            "Data keys": [store("node.key_rotation.MAX_DATA_KEYS")],
        },
        "Fields of Vault's API": {
            "description": [store.bound("vault.fields.Description")],
            "token": [store("vault.fields.MAX_TOKEN_METADATA_BYTES")],
            "custom_metadata": [
                store("vault.fields.MAX_METADATA_ENTRIES"),
                store("vault.fields.MAX_METADATA_NAME_BYTES"),
                store("vault.fields.MAX_METADATA_VALUE_BYTES"),
            ],
            "capabilities": [store("vault.capabilities.MAX_PATHS")],
            "LIST": [store("vault.secrets.MAX_NAMES")],
        },
    }


@pytest.fixture(scope="module")
def expected_limits() -> Limits:
    return common_limits() | lock_limits() | queue_limits() | cache_limits() | store_limits()


def parse_numbers(text: str) -> list[Fraction]:
    """Return the numbers in a cell, with each one multiplied by its unit."""
    numbers = []
    for match in _NUMBER.finditer(text):
        number = Fraction(match["base"].replace(",", "")) ** int(match["exponent"] or 1)
        numbers.append((number - int(match["subtrahend"] or 0)) * UNITS.get(match["unit"], 1))
    return numbers


def parse_rows(page: str) -> list[tuple[str, str, str]]:
    """Return the heading, the first cell and the second cell of each row in a page's tables."""
    heading, rows = "", []
    for line in _LINK_TARGET.sub("]", page).splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ")
        elif line.lstrip().startswith("|"):
            quantity, limit = (cell.strip() for cell in line.split("|")[1:3])
            if limit not in ("Limit", "---"):
                rows.append((heading, quantity, limit))
    return rows


def find_differences(page: str, limits: Limits) -> list[str]:
    """Describe each wrong row, each row without a check and each check without a row."""
    unused = {(heading, key) for heading, checks in limits.items() for key in checks}
    differences = []
    for heading, quantity, limit in parse_rows(page):
        keys = [key for key in limits.get(heading, ()) if key in quantity]
        if len(keys) != 1 or (heading, keys[0]) not in unused:
            differences.append(f"{heading}: the row {quantity!r} needs one check of its own")
            continue
        unused.remove((heading, keys[0]))
        if parse_numbers(limit) != (numbers := limits[heading][keys[0]]):
            in_code = ", ".join(map(str, numbers))
            differences.append(f"{heading}: {quantity!r} is {limit!r}, but the code has {in_code}")
    return differences + [f"{heading}: no row for {key!r}" for heading, key in sorted(unused)]


def test_tables_agree_with_the_code(expected_limits: Limits) -> None:
    differences = find_differences(PAGE.read_text("utf-8"), expected_limits)
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize(
    ("rows", "difference"),
    [
        ("| The body | At most 1 MiB, [or so](a.md#b-2) | 413 |", ""),
        ("| A body | 2 MiB |", "the code has 1048576"),
        ("| A body | 1 KiB |", "the code has 1048576"),
        ("| A body | 1 MiB, or 2 MiB |", "the code has 1048576"),
        ("| A body | 1 MiB |\n| A key | 5 |", "'A key' needs one check"),
        ("| A body | 1 MiB |\n| Another body | 1 MiB |", "'Another body' needs one check"),
        ("", "no row for 'body'"),
    ],
)
def test_only_numbers_and_missing_counterparts_count(rows: str, difference: str) -> None:
    differences = find_differences(f"## Sizes\n{rows}", {"Sizes": {"body": [1 << 20]}})
    assert len(differences) == bool(difference)
    assert difference in "".join(differences)
