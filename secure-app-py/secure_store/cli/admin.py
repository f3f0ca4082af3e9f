"""The admin commands, which are imported only when they are used."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Any

import click

from secure_store.vendor.nodekit.system import process


class LazyCommand(click.Command):
    """An entry of a command group that imports the real command only when it is used.

    Listing the group's commands imports none of them.

    Args:
        name: The name of the command.
        target: The real command in this package, as `module:attribute`.
        short_help: The summary in the group's help.
    """

    def __init__(self, name: str, target: str, short_help: str) -> None:
        super().__init__(name, short_help=short_help)
        self._target = target

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        """Return the real command's context, through which the group then invokes that command."""
        if parent is not None:
            process.program = parent.find_root().command_path  # For messages and examples.
        command: click.Command = resolve_name(f"secure_store.cli.{self._target}")
        # An admin command normalizes its own flags, so it must not inherit the group's function.
        return command.make_context(info_name, args, parent, token_normalize_func=str, **extra)


COMMANDS = (
    LazyCommand(
        "approle", "access.approles:approle_group", "Manage AppRoles, with which machines log in."
    ),
    LazyCommand("audit", "maintenance.audit:audit_group", "Verify or archive an audit log."),
    LazyCommand("backup", "maintenance.backup:backup_command", "Create or verify a backup."),
    LazyCommand(
        "cert", "maintenance.keys:cert_command", "Generate a self-signed certificate and its key."
    ),
    LazyCommand(
        "doctor",
        "maintenance.doctor:doctor_command",
        "Check a node's stored data and configuration.",
    ),
    LazyCommand("init", "cluster.init:init_command", "Prepare the files for a new pair."),
    LazyCommand("key", "maintenance.keys:key_group", "Generate a master key, or rotate keys."),
    LazyCommand(
        "login", "access.approles:login_command", "Log in with an AppRole, and print the new token."
    ),
    LazyCommand("policy", "access.policies:policy_group", "Show, change and test policies."),
    LazyCommand("promote", "cluster.promote:promote_command", "Make a replica the primary."),
    LazyCommand(
        "quarantine",
        "maintenance.quarantine:quarantine_command",
        "Show the writes that were lost in a forced promotion.",
    ),
    LazyCommand(
        "restore", "maintenance.backup:restore_command", "Restore a data directory from a backup."
    ),
    LazyCommand("token", "access.tokens:token_group", "Create, list, renew and revoke tokens."),
)
