"""The `policy` commands: get, list, put, delete and check."""

from typing import Any

import click
import msgspec

from secure_store.cli.access.credentials import (
    parse_role_name,
    print_json,
    report_revocation,
    report_warnings,
)
from secure_store.cli.client.values import read_file
from secure_store.cli.parsing import Group
from secure_store.cli.remote import ConnectionOptions, connection_options, run_admin_request
from secure_store.core.access.policy import (
    VERBS,
    Effect,
    Rule,
    Verb,
    check_key,
    check_rules,
    effective_rules,
    find_effective_rule,
)
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.config.errors import ConfigError
from secure_store.vendor.nodekit.formats import strict_json


def _parse_key(key: str) -> str:
    check_key(key)  # click reports its ValueError as a usage error.
    return key


policy_group = Group(
    "policy",
    help="Show, change and test policies.",
    examples=[
        "main.py policy list",
        "main.py policy get user",
        "main.py policy put billing billing.json",
        "main.py policy check billing read billing/keys/1",
    ],
)


@policy_group.command("get", examples=["main.py policy get user"])
@click.argument("role", type=parse_role_name)
@connection_options()
def get_policy(connection: ConnectionOptions, role: str) -> None:
    """Print the rules of a role as JSON."""
    print_json(run_admin_request(connection, lambda client: client.policy(role)))


@policy_group.command("list", examples=["main.py policy list"])
@connection_options()
def list_policies(connection: ConnectionOptions) -> None:
    """List all roles and their rules."""
    roles = run_admin_request(connection, lambda client: client.policies())
    for role, rules in sorted(roles.items()):
        for rule in rules:
            effect, verbs = rule.get("effect", "allow"), ",".join(rule["verbs"])
            echo(f"{role}  {effect}  {rule['pattern']}  {verbs}")
        if not rules:
            echo(f"{role}  (no rules)")


@policy_group.command(
    "put",
    examples=[
        "main.py policy put billing billing.json",
        'echo \'[{"pattern":"a/*","verbs":["read"]}]\' | main.py policy put reader -',
    ],
)
@click.argument("role", type=parse_role_name)
@click.argument("file")
@connection_options()
def put_policy(connection: ConnectionOptions, role: str, file: str) -> None:
    """Replace the rules of a role.

    FILE contains a JSON list of rules, or an object with that list under "rules". A rule has a
    "pattern", "verbs" and an optional "effect". Use - to read from standard input.

    Allowing `delete` does not allow `destroy`. A rule that denies `delete` denies `destroy` too.

    A pattern must not end with a slash: write a/* for a folder. A deny rule ignores empty and "."
    segments, in its pattern and in the key.

    The command prints the following warnings, but still applies the change.

    "an allow rule never takes a verb away": A narrower allow rule repeats some verbs of a wider
    one, and omits others. Add the deny rule that the warning names. If the verbs are meant to be
    allowed, add them to the narrower rule.

    "a more specific allow rule wins": For example, app/* is allowed and +/prod/* is denied, so
    app/prod/db is allowed. The two rules can also be in different roles of one token. Add the deny
    rule that the warning names. To keep the exception, allow its pattern in the role that denies.

    "has no effect": A rule is a duplicate, adds nothing to a wider rule, or loses to a deny rule
    with the same pattern. Remove the rule.

    "now allows more than before": If that is not intended, put the previous rules back. An empty
    list of rules grants nothing.

    "has stopped denying": A deny rule or its whole role was removed, so a token's other roles
    decide. If that is not intended, put the rule back.

    The check reports at most 20 findings for a role, and compares at most 250,000 pairs of rules.
    It compares two roles only if a token has both at that time.

    The nodes log these warnings as `policy_warning`, also for --policies_file. A node does not
    store that file, so it cannot warn about access that has grown through an edit while it was
    stopped. The audit action `policies_file` records a fingerprint of each role at each start and
    after each change.
    """
    rules = msgspec.to_builtins(_read_rules(file, role, require_role=True))
    result = run_admin_request(connection, lambda client: client.put_policy(role, rules))
    note = " (the replica is unreachable)" if result.degraded else ""
    echo(f"put {role}: {len(rules)} rules{note}")
    report_warnings(result)


@policy_group.command("delete", examples=["main.py policy delete billing"])
@click.argument("role", type=parse_role_name)
@connection_options()
def delete_policy(connection: ConnectionOptions, role: str) -> int:
    """Delete the policy that `policy put` has stored.

    The role then has its rules from the policies file or its built-in rules, or no longer exists.
    That can widen access: the built-in rules of `user` read every key. The warnings are those of
    `policy put`.

    Exit code 3 means that the replica is unreachable and will apply this when it reconnects.
    """
    result = run_admin_request(connection, lambda client: client.delete_policy(role))
    return report_revocation(f"deleted the stored policy of {role}", result)


@policy_group.command(
    "check",
    examples=[
        "main.py policy check billing read billing/keys/1",
        "main.py policy check billing read billing/keys/1 --file policies.json",
    ],
)
@click.argument("role", type=parse_role_name)
@click.argument("verb", type=click.Choice(VERBS))
@click.argument("key", type=_parse_key)
@click.option(
    "--file",
    metavar="FILE",
    help="Read the rules from a policies file or a list of rules, without contacting a node.",
)
@connection_options()
def check_policy(
    connection: ConnectionOptions, role: str, verb: Verb, key: str, file: str | None
) -> int:
    """Test whether a role may perform an operation on a key.

    This command prints the deciding rule. It exits with 0 if access is allowed, and with 1 if
    access is denied.
    """
    if file is not None:
        rule = find_effective_rule(effective_rules(_read_rules(file, role)), verb, key)
        allowed = rule is not None and rule.effect is Effect.ALLOW
    else:
        result = run_admin_request(connection, lambda client: client.check_policy(role, verb, key))
        allowed, rule = result["allowed"], result["rule"]
    reason = f"by {msgspec.json.encode(rule).decode()}" if rule else "no rule matches"
    echo(f"{'allowed' if allowed else 'denied'}: {reason}")
    return 0 if allowed else 1


def _read_rules(source: str, role: str, *, require_role: bool = False) -> tuple[Rule, ...]:
    """Read a role's rules from a list of rules, a `{"rules": [...]}` object or a policies file.

    If a policies file does not define the role, the result is empty unless `require_role` is set.
    """
    raw = read_file(source)
    try:
        document = strict_json.decode(raw, Any)
        if isinstance(document, dict):
            if require_role and role not in document and "rules" not in document:
                raise ValueError(f'the file contains neither "rules" nor the role {role!r}')
            document = document[role] if role in document else document.get("rules", [])
        rules = strict_json.decode(msgspec.json.encode(document), tuple[Rule, ...])
        check_rules(rules)
    except (ValueError, RecursionError) as e:  # ValueError covers PolicyError and msgspec's errors.
        raise ConfigError(f"{source}: {e}") from None
    return rules
