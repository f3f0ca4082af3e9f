"""Explanations of requests, line transitions and messages in textbook MESI terms, for the log."""

from collections.abc import Callable

from mesi_cache.core.log_labels import redact_long_key
from mesi_cache.core.messages import (
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    Inv,
    InvAck,
    Message,
    OwnerWrite,
    Put,
)
from mesi_cache.core.step import Found, Response, Transition, WriteResult

type NameLookup = Callable[[str], str]  # Maps a member name to its node ID.

# The stable state that clients see for each transient state.
_STABLE_STATE = {"IS_D": "I", "IS_D_I": "I", "IM_D": "I", "SM_D": "S", "MI_A": "I", "EI_A": "I",
           "SI_A": "I", "II_A": "I"}  # fmt: skip

_REASONS = {
    "data_s": "read locally, and other nodes may share it",
    "data_e": "read locally, and no other node has a copy",
    "data_m": "written locally",
    "commit": "written locally",
    "evict": "evicted to free a slot or at shutdown",
    "erased": "deleted locally",
    "refused": "the home rejected the write",
    "ask_home": "the home must check the idempotency key",
    "ttl_reached": "the value is about to expire",
    "lost": "the home restarted",
    "give_up": "the request was abandoned",
    "data_dead": "the grant was already revoked or expired, or carried no value",
}


def mesi_letter(state: str) -> str:
    """Return the MESI letter for a stable or transient state."""
    return _STABLE_STATE.get(state, state)


def describe_response(key: str, response: Response, verb: str = "WRITE") -> str:
    """Describe a served request without its value, as in `READ key=city hit state=M`."""
    key = redact_long_key(key)
    if isinstance(response, WriteResult):
        return f"{verb} key={key} {response.outcome.status} version={response.outcome.version}"
    if isinstance(response, Found):
        return f"READ key={key} {'hit' if response.hit else 'miss'} state={response.state}"
    return f"READ key={key} absent"


def describe_transition(transition: Transition) -> str | None:
    """Explain a transition, or return None if the MESI letter did not change.

    An example is `city: S -> I, nodeA writes`.
    """
    before, after = mesi_letter(transition.before), mesi_letter(transition.after)
    if before == after:
        return None
    verb = "reads" if transition.event == "fetch_keep" else "writes"
    remote_cause = (
        f"{transition.caused_by} {verb}" if transition.caused_by else "revoked by the home"
    )
    reason = _REASONS.get(transition.event, remote_cause)
    return f"{transition.key}: {before} -> {after}, {reason}"


def describe_message(recipient: str, message: Message, node_id_of: NameLookup) -> str | None:
    """Explain an outgoing message, or return None if it does not concern a key."""
    peer = node_id_of(recipient)
    match message:
        case GetS(key):
            return f"{key}: requests a readable copy from its home {peer} (GetS)"
        case GetM(key):
            return f"{key}: sends a write to its home {peer} (GetM)"
        case Inv(key, _, ""):  # The writer's ID is empty after a lease expiry.
            return (
                f"{key}: the lease of {peer} expired without a response, so its copy is "
                "invalid (Inv)"
            )
        case Inv(key, _, caused_by):
            return f"{key}: {caused_by} writes, so {peer} must drop its copy (Inv)"
        case InvAck(key):
            return f"{key}: confirms the invalidation to its home {peer} (InvAck)"
        case Fetch(key, _, keep, caused_by):
            effect = "keeps a shared copy" if keep else "drops its copy"
            verb = "reads" if keep else "writes"
            return f"{key}: {caused_by or 'a node'} {verb}, so its owner {peer} {effect} (Fetch)"
        case FetchAck(key):
            return f"{key}: returns ownership to its home {peer} (FetchAck)"
        case Grant(key, _, _, state):
            return f"{key}: grants state {state} to {peer} (Grant)"
        case Put(key, _, state):
            return (
                f"{key}: reports the eviction of its {state} copy to its home {peer} (Put{state})"
            )
        case OwnerWrite(key):
            return f"{key}: sends the new value to its home {peer} (OwnerWrite)"
        case _:
            return None
