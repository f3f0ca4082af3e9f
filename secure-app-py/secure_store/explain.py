"""What the rules and the pair decide, as a sentence with its reason. Values are never told."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from secure_store.core.changes import Change, Destroy, MarkDeleted, PutPolicy, PutToken, PutValue
from secure_store.core.messages import Ack, Message, Records
from secure_store.core.policy import Effect, PolicySet, Verb, find_deciding_rule
from secure_store.core.tokens import Principal


def denied(
    policies: PolicySet, principal: Principal, verb: Verb, key: str, shown: str | None = None
) -> str:
    """`DENIED user: write kunci1 (no rule allows it)`. `shown`: how the key may be named."""
    who = ", ".join(principal.roles) or "nobody"
    rule = find_deciding_rule(policies.rules(principal.roles), verb, key)
    if rule is None:
        why = "no rule allows it"
    elif rule.effect is Effect.DENY:
        why = f"the rule for {rule.pattern} denies it"
    elif not all(policies.allows(roles, verb, key) for roles in principal.ceilings):
        why = "the token that made this one may not"
    else:
        why = "a stricter rule is being written"
    return f"DENIED {who}: {verb} {key if shown is None else shown} ({why})"


def decided(
    seq: int, changes: Sequence[Change], shown: Callable[[str], str], *, alone: bool
) -> str:
    """A record counts from now on. `shown`: how a key may be named."""
    where = "on this disk" if alone else "on both disks"
    return f"record {seq} is {where} and counts: {what(changes, shown)}"


def what(changes: Sequence[Change], shown: Callable[[str], str]) -> str:
    """What it changes."""
    told = []
    for change in changes:
        match change:
            case PutValue(key, version):
                told.append(f"{shown(key)} has version {version}")
            case MarkDeleted(key, _, deleted_ms):
                told.append(f"{shown(key)} is {'deleted' if deleted_ms else 'back'}")
            case Destroy(key, version):
                told.append(f"version {version} of {shown(key)} is destroyed")
            case PutToken():
                told.append(f"a token for {', '.join(change.roles)}")
            case PutPolicy(role):
                told.append(f"the rules of {role}")
            case _:
                pass
    return ", ".join(told) or "nothing that people see"


def sent(message: Message) -> str | None:
    """A step of replication leaves for the other node."""
    match message:
        case Records(_, records) if records:
            return f"record {records[-1].seq} goes to the replica"
        case Ack(durable_seq):
            return f"record {durable_seq} is on this disk: the primary is told"
        case _:
            return None
