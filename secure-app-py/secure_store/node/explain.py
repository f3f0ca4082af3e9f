"""Log messages that explain authorization and replication decisions. They never contain values."""

from collections.abc import Callable, Sequence

from secure_store.core.access.lineage import role_names
from secure_store.core.access.policy import Effect, PolicySet, Verb, find_effective_rule
from secure_store.core.access.token_changes import PutToken
from secure_store.core.access.tokens import Principal
from secure_store.core.internal_keys import INTERNAL_PREFIX
from secure_store.core.keyspace.changes import Change, Destroy, MarkDeleted, PutPolicy, PutValue
from secure_store.core.replication.messages import Ack, Message, Records


def describe_denial(
    policies: PolicySet, principal: Principal, verb: Verb, key: str, display_key: str | None = None
) -> str:
    """Explain a denial, as in `DENIED user: write kunci1 (no rule allows it)`.

    `display_key` replaces the key's name if the audit log hashes key names.
    """
    roles_text = ", ".join(principal.roles) or "nobody"
    rule = find_effective_rule(policies.rules(principal.roles), verb, key)
    if rule is None:
        reason = "no rule allows it"
    elif rule.effect is Effect.DENY:
        reason = f"the rule for {rule.pattern} denies it"
    elif limits := [roles for roles in principal.ceilings if not policies.allows(roles, verb, key)]:
        reason = "a parent token lacks this permission"
        if undefined := [role for role in role_names(tuple(limits)) if role not in policies.roles]:
            reason = f"it is limited by inherited roles that do not exist: {', '.join(undefined)}"
    else:
        reason = "a stricter policy is being committed"
    return f"DENIED {roles_text}: {verb} {key if display_key is None else display_key} ({reason})"


def describe_decision(
    seq: int, changes: Sequence[Change], format_key: Callable[[str], str], *, alone: bool
) -> str:
    """Explain that a record is committed.

    `format_key` formats key names for the log. `alone` is true if only this node has stored the
    record.
    """
    location = "on this disk" if alone else "on both disks"
    parts = []
    for change in changes:
        match change:
            case PutValue(key) | Destroy(key) if key.startswith(INTERNAL_PREFIX):
                pass
            case PutValue(key, version):
                parts.append(f"{format_key(key)} has version {version}")
            case MarkDeleted(key, _, deleted_ms):
                parts.append(f"{format_key(key)} is {'deleted' if deleted_ms else 'restored'}")
            case Destroy(key, version):
                parts.append(f"version {version} of {format_key(key)} is destroyed")
            case PutToken():
                parts.append(f"new token for {', '.join(change.roles)}")
            case PutPolicy(role):
                parts.append(f"new rules for {role}")
            case _:
                pass
    summary = ", ".join(parts) or "internal changes only"
    return f"record {seq} is {location} and is now committed: {summary}"


def describe_message(message: Message) -> str | None:
    """Explain an outgoing replication message, or return None if it is not worth logging."""
    match message:
        case Records(_, records) if records:
            return f"sending record {records[-1].seq} to the replica"
        case Ack(durable_seq):
            return f"record {durable_seq} is on this disk: acknowledging it to the primary"
        case _:
            return None
