"""Output and access to a node's files, shared by the admin commands."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import click

from secure_store.cli.parsing import option_group
from secure_store.vendor.nodekit.config.errors import ConfigError
lazy from secure_store.config import valid_name
lazy from secure_store.storage.data_dir import stored_identity
lazy from secure_store.storage.keyring import Keyring, open_keyring
lazy from secure_store.vendor.nodekit.system.data_dir import DamagedIdentityError

TOKEN_VARIABLE = "SECURE_STORE_TOKEN"  # noqa: S105 - the name of the variable
SECRET_ID_VARIABLE = "SECURE_STORE_SECRET_ID"  # noqa: S105 - the name of the variable


def expand_path(path: str | Path) -> Path:
    """Expand a leading `~`, which shells leave alone in an argument such as `--out=~/a`."""
    return Path(os.path.expanduser(path))


def warn(text: str) -> None:
    """Write a line to standard error."""
    print(text, file=sys.stderr)  # noqa: T201 - command output


def format_time(time_ms: int | None) -> str:
    """Format a time in UTC milliseconds as RFC 3339, or return "never" for None."""
    if time_ms is None:
        return "never"
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@dataclass(frozen=True)
class NodeOptions:
    """The options that locate a node's files."""

    id: str | None
    data_dir: str | None
    master_key_file: str | None

    def resolve_data_dir(self) -> Path:
        """Return `--data_dir`, or the default directory for `--id`."""
        if self.data_dir is not None:
            return expand_path(self.data_dir)
        if self.id is None:
            raise ConfigError("--id or --data_dir is required")
        return Path("data") / valid_name(self.id, "--id")

    def resolve_master_key(self) -> Path:
        """Return `--master_key_file`, or the default path inside the data directory."""
        return expand_path(self.master_key_file or self.resolve_data_dir() / "master.key")

    def key_flags(self) -> tuple[str, ...]:
        """Return the flag with which another command finds the same master key."""
        return ("--master_key_file", self.master_key_file) if self.master_key_file else ()

    def open(self) -> tuple[Path, Keyring]:
        """Return the data directory and its keyring, without modifying any file."""
        data_dir = self.resolve_data_dir()
        keyring_path = data_dir / "keyring.json"
        if not keyring_path.exists():
            raise ConfigError(f"{data_dir} is not a node's data directory (no keyring.json)")
        with suppress(DamagedIdentityError):  # `doctor` reports that, and needs the keyring.
            if self.id and (owner := stored_identity(data_dir)) and owner.node_id != self.id:
                raise ConfigError(f"{data_dir} belongs to the node {owner.node_id}: check --id")
        return data_dir, open_keyring(keyring_path, self.resolve_master_key(), finish=False)


node_options = option_group(
    "node",
    NodeOptions,
    click.option("--id", metavar="NAME", help="Name of the node."),
    click.option(
        "--data_dir",
        "--dataDir",
        metavar="DIR",
        help="The node's data directory. Default: data/<id>.",
    ),
    click.option(
        "--master_key_file",
        metavar="FILE",
        help="The node's master key. Default: <data_dir>/master.key.",
    ),
)


def retry_on_key_rotation[T](
    data_dir: Path, operation: Callable[[], T], has_failed: Callable[[T], bool]
) -> T:
    """Run `operation`, and retry if it failed while the node's keyring was changing.

    A running node may rotate its keys during an offline read, which makes intact rows look
    corrupt. The operation runs at most three times.
    """
    path = data_dir / "keyring.json"
    for _ in range(3):
        keyring_before = path.read_bytes()
        result = operation()
        if not has_failed(result) or path.read_bytes() == keyring_before:
            break
    return result
