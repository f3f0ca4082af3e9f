"""The group of admin commands, which `main.py` and `secure-store` both offer."""

from __future__ import annotations

from collections.abc import Sequence

import click

from secure_store.cli import (
    approles,
    audit,
    backup,
    doctor,
    init,
    keys,
    policies,
    promote,
    quarantine,
    tokens,
)
from secure_store.cli.common import CommandError, warn
from secure_store.cli.parsing import Group
from secure_store.config import ConfigError
from secure_store.vendor.nodekit.system import process


def build_group() -> Group:
    """Return a group that contains all admin commands."""
    serve = process.program if process.program.endswith(".py") else f"{process.program} serve"
    return Group(
        help=f"Administer a secure store. To start a node, see `{serve} --help`.",
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
        commands=[
            approles.approle_group,
            approles.login_command,
            audit.audit_group,
            backup.backup_command,
            backup.restore_command,
            doctor.doctor_command,
            init.init_command,
            keys.cert_command,
            keys.key_group,
            policies.policy_group,
            promote.promote_command,
            quarantine.quarantine_command,
            tokens.token_group,
        ],
    )


def run(argv: Sequence[str]) -> int:
    """Run one admin command and return its exit code.

    Raises:
        ConfigError: The arguments are invalid.
    """
    args = list(argv)
    if args[0] == "key" and len(args) == 2 and args[1] not in ("make", "rotate", "-h", "--help"):
        args.insert(1, "make")  # `key FILE` is short for `key make FILE`.
    group = build_group()
    # Bypass `Group.main()`, which ignores the command's return value and prints usage errors on
    # several lines.
    try:
        with group.make_context(process.program, args) as context:
            code: int = group.invoke(context)
    except click.exceptions.Exit as e:  # Raised by --help.
        return e.exit_code
    except click.UsageError as e:
        raise ConfigError(" ".join(e.format_message().split())) from None
    except CommandError as e:
        warn(str(e))
        return 1
    return code
