"""Handlers for policies, the audit log, promotion and key rotation."""

import asyncio

import msgspec

from secure_store.api.keys.operations import write
from secure_store.api.pipeline import access
from secure_store.api.pipeline.request import RequestContext, Response, json_response
from secure_store.api.reference.responses import PolicyPut
from secure_store.api.schemas import (
    AuditQuery,
    CheckQuery,
    PolicyBody,
    PromoteBody,
    RotateBody,
    read_json,
    validate,
    validate_key,
)
from secure_store.core.access.policy import (
    Effect,
    Rule,
    check_new_rules,
    check_role_name,
    effective_rules,
    find_effective_rule,
    is_allowed,
)
from secure_store.core.keyspace.changes import PutPolicy
from secure_store.core.keyspace.plan import AddOp, DeletePolicyOp, OperationFailedError
from secure_store.node.results import RETRY_HEADERS, RotationRejectedError
from secure_store.vendor.nodekit.http.errors import ApiError
from secure_store.vendor.nodekit.http.json_body import convert_query


def list_policies(context: RequestContext) -> Response:
    """Return the rules of all roles."""
    access.require(context, "admin", "policies")
    policies = context.node.view.policies
    return json_response({"roles": policies.roles, "stored": sorted(policies.stored)})


def check_policy(context: RequestContext) -> Response:
    """Report whether a role allows a verb on a key, without performing the operation."""
    role = _role_from_path(context)
    query = convert_query(context.query(), CheckQuery)
    validate_key(query.key)
    rules = _read_rules(context, role)
    rule = find_effective_rule(effective_rules(rules), query.verb, query.key)
    allowed = rule is not None and rule.effect is Effect.ALLOW
    return json_response(
        {"role": role, "verb": query.verb, "key": query.key, "allowed": allowed, "rule": rule}
    )


def _read_rules(context: RequestContext, role: str) -> tuple[Rule, ...]:
    """Return the rules of a role, or raise a 403 or 404."""
    access.require(context, "admin", "policies")
    if (rules := context.node.view.policies.roles.get(role)) is None:
        raise ApiError(404, "Role not found")
    return rules


def get_policy(context: RequestContext) -> Response:
    """Return the rules of one role."""
    role = _role_from_path(context)
    rules = _read_rules(context, role)
    return json_response({"role": role, "rules": rules})


async def put_policy(context: RequestContext) -> Response:
    """Replace the rules of a role, unless the caller would lose access to policies."""
    role = _role_from_path(context)
    body = read_json(context, PolicyBody, check_nested_keys=True)
    validate(body.rules, check_new_rules, "rules")
    access.require(context, "admin", "policies")
    return await _change_policy(
        context, role, body.rules, AddOp(PutPolicy.from_rules(role, body.rules))
    )


async def delete_policy(context: RequestContext) -> Response:
    """Delete a role's stored policy, unless the caller would lose access to policies."""
    role = _role_from_path(context)
    access.require(context, "admin", "policies")
    access.require_primary(context.node)  # The nodes' policies files may differ.
    rules = context.node.view.policies.base_rules(role)
    try:
        return await _change_policy(context, role, rules, DeletePolicyOp(role))
    except OperationFailedError:
        detail = (
            f"the role {role!r} has no stored policy. Built-in roles and those in the policies "
            "file cannot be deleted through the API"
        )
        raise ApiError(404, "Role not found", detail=detail) from None


async def _change_policy(
    context: RequestContext, role: str, rules: tuple[Rule, ...], op: AddOp | DeletePolicyOp
) -> Response:
    """Perform a write that gives these rules to a role, and return and log its warnings."""
    monitor, policies = context.node.role_monitor, context.node.view.policies
    warnings = await monitor.review([role], dict(policies.roles), {**policies.roles, role: rules})
    overrides = (
        [
            f"this policy overrides the role {role!r} in the policies file, so changes to that "
            f"file have no effect on the role until you delete the policy"
        ]
        if isinstance(op, AddOp) and role in policies.file_roles
        else []
    )  # The monitor logs this.
    _reject_lockout(context, role, rules)
    body = msgspec.json.encode(PolicyPut("ok", role, overrides + warnings or msgspec.UNSET))
    response = await write(context, (op,), lambda _: body)
    monitor.log_warnings(warnings)
    return response


def _reject_lockout(context: RequestContext, role: str, rules: tuple[Rule, ...]) -> None:
    """Raise a 409 if giving these rules to a role would end the caller's access to policies."""
    roles = context.principal.roles
    if role in roles:
        policies = {**context.node.view.policies.roles, role: rules}
        combined_rules = [rule for name in roles for rule in policies.get(name, ())]
        if not is_allowed(effective_rules(combined_rules), "admin", "policies"):
            raise ApiError(409, "This would lock you out of the policies")


def _role_from_path(context: RequestContext) -> str:
    role: str = context.path_params["role"]
    validate(role, check_role_name, "role")
    context.key = f"policy {role}"
    return role


async def read_audit(context: RequestContext) -> Response:
    """Read or search the audit log of this node or its peer."""
    query = convert_query(context.query(), AuditQuery)
    access.require(context, "audit", "audit")
    node = context.node
    if query.node and query.node != node.node_id:
        if query.node != node.routing.peer_id:
            raise ApiError(404, "No such node")
        peer_response = await node.peer_proxy.get(context.target, context.headers["Authorization"])
        if peer_response is None:
            # Released `error` value: the peer is unreachable.
            raise ApiError(503, "The other node does not answer", headers=RETRY_HEADERS)
        status, body = peer_response
        return Response(body, status)
    if not query.search:
        entries = await node.audit_access.entries(query.after, query.limit)
        return Response(b'{"entries":[%s]}' % b",".join(entries))
    entries, before = await node.audit_access.search(query.search, query.before, query.limit)
    return Response(
        b'{"entries":[%s],"before":%s}' % (b",".join(entries), msgspec.json.encode(before))
    )


async def read_anchors(context: RequestContext) -> Response:
    """Return the peer's signed checkpoints that this node stores, as JSON lines."""
    access.require(context, "audit", "audit")
    path = context.node.checkpoints.anchors_path()
    if path is None:
        # Released `error` value. A "head" is a signed checkpoint of an audit log.
        raise ApiError(404, "No head of another node is kept here")
    return Response(await asyncio.to_thread(path.read_bytes), content_type="application/jsonl")


async def promote(context: RequestContext) -> Response:
    """Promote this replica to primary."""
    body = read_json(context, PromoteBody, allow_empty=True, check_nested_keys=True)
    access.require(context, "admin", "admin")
    context.key = "force" if body.force else ""
    promotion = await context.node.engine.promote(force=body.force)
    if not promotion.ok:  # It could lose data or create two primaries.
        raise ApiError(
            409,
            promotion.reason,
            epoch=promotion.epoch,
            seq=promotion.last_seq,
            last_contact_ms_ago=promotion.last_contact_ms,
        )
    return json_response(
        {
            "status": "ok",
            "epoch": promotion.epoch,
            "seq": promotion.last_seq,
            "forced": promotion.forced,
        }
    )


async def rotate(context: RequestContext) -> Response:
    """Rotate this node's data key, and optionally its master key."""
    body = read_json(context, RotateBody, allow_empty=True, check_nested_keys=True)
    access.require(context, "admin", "admin")
    context.key = "master" if body.master else ""
    try:
        key_id = await context.node.rotation.rotate(master=body.master)
    except RotationRejectedError as e:
        raise ApiError(409, "The keys cannot be changed now", detail=str(e)) from None
    return json_response(
        {
            "status": "ok",
            "data_key": key_id,
            "node": context.node.node_id,
            "master": body.master,
        }
    )
