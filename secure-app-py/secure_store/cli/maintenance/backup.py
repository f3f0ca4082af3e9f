"""The `backup` and `restore` commands."""

import secrets
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import click

from secure_store.cli.common import (
    NodeOptions,
    expand_path,
    node_options,
    retry_on_key_rotation,
    warn,
)
from secure_store.cli.failures import CommandError
from secure_store.cli.parsing import Command
from secure_store.clock import wall_ms
from secure_store.config import ConfigError, valid_name
from secure_store.storage.backup import BackupError, Manifest, create, restore, verify
from secure_store.storage.data_dir import stored_identity
from secure_store.storage.keyring import Keyring, read_master_key
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.lifecycle.set_aside import SET_ASIDE_PREFIX


@click.command(
    "backup",
    cls=Command,
    examples=[
        "main.py backup --id nodeA --out /backups/nodeA-2030-01-31",
        "main.py backup --verify /backups/nodeA-2030-01-31 --master_key_file a.key",
    ],
)
@node_options
@click.option("--out", metavar="FILE", help="Write the backup to this new file (mode 0600).")
@click.option("--verify", "existing", metavar="FILE", help="Verify this backup instead.")
@click.option(
    "--allow_stale", is_flag=True, help="Back up a node that may lack acknowledged writes."
)
def backup_command(
    node: NodeOptions, out: str | None, existing: str | None, allow_stale: bool
) -> int:
    """Create or verify a backup.

    A backup is a consistent, encrypted copy of a node's store in a single file. The node may be
    running. The file has no value that was destroyed before, and every row is verified before it
    gets its final name. If --data_dir is a damaged-N directory, unreadable keys are reported and
    left out, and the exit code is 3.

    Back up the primary. A replica's files do not show whether it has missed writes. Neither do
    those of a stopped primary with a witness. Both are rejected unless you pass --allow_stale.

    Restoring requires the master key that was in use when the backup was created. Keep that key in
    a separate place.
    """
    try:
        if out is not None and existing is None:
            return _create_backup(node, out, allow_stale=allow_stale)
        if existing is None or out is not None:
            raise ConfigError("exactly one of --out and --verify is required")
        if allow_stale:
            raise ConfigError("--allow_stale requires --out")
        _verify_backup(node, existing)
    except (BackupError, OSError) as e:
        raise CommandError(e) from None
    return 0


@click.command(
    "restore",
    cls=Command,
    examples=[
        "main.py restore --id nodeA --from /backups/nodeA-2030-01-31 --master_key_file a.key",
        "main.py restore --id nodeA --from b --master_key_file a.key --without_tokens",
    ],
)
@node_options
@click.option("--from", "source", required=True, metavar="FILE", help="The backup to restore.")
@click.option(
    "--without_tokens", is_flag=True, help="Discard all tokens and secret IDs, but keep AppRoles."
)
def restore_command(node: NodeOptions, source: str, without_tokens: bool) -> None:
    """Restore a data directory from a backup.

    The directory must be empty or absent. The whole backup is verified first. The restored node is
    the primary of a new cluster, in the next epoch, so nodes of the old cluster reject it.

    Tokens that were revoked after the backup become valid again, unless you pass --without_tokens.

    Tokens that were created after the backup become invalid. `vault agent` then logs in again,
    provided that its secret ID is in the backup.
    """
    if node.id is None:
        raise ConfigError("--id is required: it names the restored node")
    node_id, data_dir = valid_name(node.id, "--id"), node.resolve_data_dir()
    master_key = _read_backup_master_key(node)
    try:
        manifest = restore(
            expand_path(source),
            master_key,
            data_dir,
            node=node_id,
            fresh_cluster_id=secrets.token_hex(16),
            keep_tokens=not without_tokens,
            now_ms=wall_ms(),
        )
    except (BackupError, OSError) as e:
        raise CommandError(e) from None
    echo(f"restored {data_dir} as a new cluster: {manifest.keys} keys as of {manifest.made_at}")
    echo(
        f"start the node with --id {node_id} --data_dir {data_dir} "
        f"--master_key_file {node.master_key_file}"
    )
    echo(
        "in a pair, give this node --replica and the other node --primary, whichever flags they "
        "had before; the other node and the witness need empty data directories, "
        "which must be prepared again if they use --require_prepared_dir"
    )
    echo("any JWT roles and mounts are as they were at the backup, and accept logins; check them")
    if not without_tokens:
        echo("tokens revoked after the backup are valid again; check the token list")
        echo(
            "so are secret IDs that were destroyed or used up, and deleted AppRoles; check each "
            "AppRole's secret IDs"
        )


def _create_backup(node: NodeOptions, out: str, *, allow_stale: bool) -> int:
    salvages: list[list[str]] = []  # The losses of the latest attempt, if it was a salvage.

    def attempt() -> Manifest | BackupError:
        salvages.clear()
        data_dir, keyring = node.open()  # Each attempt needs the current keys.
        identity = stored_identity(data_dir)
        is_set_aside = identity is None and data_dir.resolve().name.startswith(SET_ASIDE_PREFIX)
        try:
            return create(
                data_dir,
                keyring,
                expand_path(out),
                node=identity.node_id if identity else "",
                made_at=datetime.now(UTC).isoformat(timespec="seconds"),
                on_salvage=salvages.append if is_set_aside else None,
                on_stale=_warn if allow_stale or is_set_aside else None,
            )
        except BackupError as e:
            return e

    data_dir, _ = node.open()
    manifest = retry_on_key_rotation(
        data_dir, attempt, lambda result: isinstance(result, BackupError)
    )
    if isinstance(manifest, BackupError):
        raise manifest
    echo(
        f"wrote {out}: {manifest.keys} keys, cluster {manifest.cluster_id}, "
        f"epoch {manifest.epoch}, record {manifest.seq}, audit entry {manifest.audit_seq}"
    )
    for losses in salvages:
        _warn(
            "the database is damaged. The backup has only its readable keys and policies, "
            "which may be outdated, and no tokens or secret IDs"
        )
        for loss in losses:
            _warn(loss)
    return 3 if salvages else 0


def _warn(text: str) -> None:
    warn(f"warning: {text}")


def open_backup(node: NodeOptions, path: str) -> tuple[Manifest, Keyring]:
    """Verify a backup, and return its manifest and its keys, or raise `CommandError`."""
    try:
        with tempfile.TemporaryDirectory(prefix="secure-store-") as directory:
            return verify(expand_path(path), _read_backup_master_key(node), Path(directory))
    except (BackupError, OSError) as e:
        raise CommandError(e) from None


def _verify_backup(node: NodeOptions, path: str) -> None:
    manifest, _ = open_backup(node, path)
    owner = f" of {manifest.node}" if manifest.node else ""  # `damaged-N/` names no node.
    echo(
        f"ok: {manifest.keys} keys{owner}, created {manifest.made_at}, "
        f"cluster {manifest.cluster_id}, epoch {manifest.epoch}, record {manifest.seq}"
    )


def _read_backup_master_key(node: NodeOptions) -> bytes:
    if node.master_key_file is None:
        raise ConfigError(
            "--master_key_file is required: use the key that the backup was made with"
        )
    return read_master_key(expand_path(node.master_key_file))
