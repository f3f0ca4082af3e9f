"""The `cert` and `key` commands, which generate and rotate key material."""

import asyncio
import re
import sqlite3
import time
from contextlib import closing
from typing import Any

import click

from secure_store.cli.common import NodeOptions, expand_path, node_options
from secure_store.cli.failures import CommandError
from secure_store.cli.parsing import Command, Group
from secure_store.cli.remote import (
    ConnectionOptions,
    connection_options,
    resolve_single_url,
    run_admin_request,
)
from secure_store.client import SecureClient, SecureError
from secure_store.config import DEFAULT_CERT, DEFAULT_KEY, ConfigError
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.data_dir import open_data_dir, stored_identity
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import read_marker
from secure_store.storage.integrity.inspection import find_unusable_data
from secure_store.storage.integrity.repair import set_stray_wal_aside
from secure_store.storage.integrity.stray_wal import has_stray_wal
from secure_store.storage.keyring import make_master_key, open_keyring, replace_master
from secure_store.storage.writer.reencryption import ReencryptionJob
from secure_store.transport.tls import make_certificate
from secure_store.vendor.nodekit.cli.terminal import echo

POLL_INTERVAL_S = 0.2


@click.command(
    "cert",
    cls=Command,
    examples=[
        "main.py cert",
        "main.py cert --host store-a.example --host 10.0.0.1 --cert a.crt --key a.key",
    ],
)
@click.option("--cert", default=DEFAULT_CERT, show_default=True, help="Certificate file to create.")
@click.option("--key", default=DEFAULT_KEY, show_default=True, help="Private key file to create.")
@click.option("--host", "hosts", multiple=True, help="A host name or IP address. Can be repeated.")
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=825,
    show_default=True,
    help="Validity period in days.",
)
def cert_command(cert: str, key: str, hosts: tuple[str, ...], days: int) -> None:
    """Generate a self-signed P-256 certificate and its key.

    The key file gets mode 0600. Existing files are never overwritten.
    """
    cert_path, key_path = expand_path(cert), expand_path(key)
    for path in (cert_path, key_path):
        if path.exists():
            raise ConfigError(f"{path} already exists and will not be overwritten")
    try:
        make_certificate(cert_path, key_path, hosts, days)
    except OSError as e:
        raise ConfigError(f"{e.filename or cert_path}: {e.strerror}") from None
    echo(f"created {cert_path} and {key_path}")


class _KeyGroup(Group):
    """The `key` group, in which `key FILE` is short for `key make FILE`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `make` before a single path. A plain word may be a mistyped subcommand."""
        is_file = len(args) == 1 and re.search(r"[./\\]", args[0])
        if is_file and not ctx.resilient_parsing:
            args = ["make", *args]
        return super().parse_args(ctx, args)


key_group = _KeyGroup(
    "key",
    help="Generate a master key, or rotate keys.",
    examples=[
        "main.py key make /secure/a.key   # or: main.py key /secure/a.key",
        "main.py key rotate --url https://127.0.0.1:8000",
        "main.py key rotate --url https://127.0.0.1:8000 --master",
    ],
)


@key_group.command("make", examples=["main.py key make /secure/a.key"])
@click.argument("file")
def make_key(file: str) -> None:
    """Generate a master key and write it to a new file (mode 0600)."""
    path = expand_path(file)
    if path.exists():
        raise ConfigError(f"{path} already exists and will not be overwritten")
    try:
        make_master_key(path)
    except OSError as e:
        raise ConfigError(f"{path}: {e.strerror}") from None
    echo(f"created {path}; keep a copy elsewhere, because the data cannot be read without it")


@key_group.command(
    "rotate",
    examples=[
        "main.py key rotate --url https://127.0.0.1:8000",
        "main.py key rotate --url https://127.0.0.1:8001 --master",
        "main.py key rotate --id nodeA --master",
    ],
)
@click.option("--master", "rotate_master", is_flag=True, help="Also replace the master key.")
@click.option(
    "--wait",
    "wait_s",
    default=600.0,
    metavar="SECONDS",
    help="How long to wait for re-encryption to finish, or 0 to return at once. Default: 600.",
)
@node_options
@connection_options(single_node=True)
def rotate_keys(
    node: NodeOptions, connection: ConnectionOptions, rotate_master: bool, wait_s: float
) -> int:
    """Rotate the data key of one node.

    The node re-encrypts every row in the background and then discards the old data key. Tokens are
    not affected. Each node has its own keys, so run this command for both nodes. Use --url for a
    running node and --id for a stopped one.

    Exit code 3 means that the new keys are in use, but the node still keeps an old data key.

    With --master, the new master key is read from <master key>.next on the node's machine, or
    generated if that file does not exist. The old key is kept as <master key>.old. After this
    command exits with 0, only older backups need it.

    A rejected rotation changes nothing. If <master key>.old exists already, it is renamed to
    <master key>.old.1.

    A running node checks its master key file every two seconds, and warns in /readyz if the next
    start would fail, for example because a deployment tool has restored the old file. Do not stop
    that node. If the correct file is lost, write a new key from `openssl rand -base64 32` to the
    file, with mode 600. Then run this command with --master and --url, which switches to the new
    key.

    A node cannot replace a master key that is mounted as a single file or on a read-only volume,
    such as a Kubernetes Secret. In that case, mount the new key as <master key> and the old one as
    <master key>.old, and restart the node. After that start, only older backups need the old key.
    """
    if node.id is None and node.data_dir is None and node.master_key_file is None:
        return _rotate_online(connection, rotate_master, wait_s)
    if connection.url:
        raise ConfigError("--url cannot be combined with --id, --data_dir or --master_key_file")
    return _rotate_offline(node, rotate_master)


def _rotate_online(connection: ConnectionOptions, rotate_master: bool, wait_s: float) -> int:
    url = resolve_single_url(connection)

    async def rotate(client: SecureClient) -> dict[str, Any]:
        response = await client.ask(url, "POST", "/admin/rotate", {"master": rotate_master})
        deadline = time.monotonic() + wait_s
        while True:
            try:
                status = await client.ask(url, "GET", "/status")
            except SecureError as e:
                raise CommandError(
                    f"the new keys are in use, but re-encryption may not have finished: {e}"
                ) from None
            # `resealing` is true while the node re-encrypts its rows.
            if not status["resealing"] or time.monotonic() >= deadline:
                return {**response, **status}
            await asyncio.sleep(POLL_INTERVAL_S)

    status = run_admin_request(connection, rotate)
    key_id = status["data_key"]
    if status["resealing"]:
        echo(f"{status['id']}: new rows use data key {key_id}; re-encryption is still in progress")
        return 3 if wait_s else 0  # Exit code 3: the wait timed out.
    is_retired = status["data_keys"] == [key_id]
    reason_to_keep = "" if is_retired else "the node's log has the reason, under `resealed`"
    return _report_rotation(f"{status['id']}: ", key_id, reason_to_keep)


def _rotate_offline(node: NodeOptions, rotate_master: bool) -> int:
    data_dir, _ = node.open()
    identity = stored_identity(data_dir)
    if identity is None:
        raise ConfigError(f"{data_dir} is not a node's data directory (no identity.json)")
    if not (data_dir / "store.db").exists():
        raise ConfigError(f"{data_dir / 'store.db'} does not exist")
    lock = open_data_dir(data_dir, identity)  # This fails if the node is running.
    master_path = node.resolve_master_key()
    progress = "nothing has changed"
    try:
        keyring = open_keyring(data_dir / "keyring.json", master_path, finish=True)
        if has_stray_wal(data_dir, keyring):
            set_stray_wal_aside(data_dir)
        if problem := find_unusable_data(data_dir, keyring, read_marker(data_dir)):
            raise CorruptDataError(problem)
        with closing(Database(data_dir / "store.db", keyring, writable=True)) as database:
            key_id = replace_master(keyring, master_path) if rotate_master else keyring.rotate()
            progress = f"data key {key_id} is in use, and the next start re-encrypts older rows"
            job = ReencryptionJob(key_id)
            is_finished = False
            while not is_finished:
                is_finished = job.run_batch(database)
        reason_to_keep = job.retire(keyring, data_dir)
    except (OSError, sqlite3.Error, CorruptDataError) as e:
        raise CommandError(f"{e}; {progress}") from None
    finally:
        lock.close()
    if job.corrupt_rows:
        raise CommandError(f"{reason_to_keep}; {progress}")
    return _report_rotation("", key_id, reason_to_keep)


def _report_rotation(prefix: str, key_id: int, reason_to_keep: str) -> int:
    """Print the result of a finished re-encryption, and return the exit code."""
    if not reason_to_keep:
        echo(f"{prefix}all rows are encrypted with data key {key_id}")
        return 0
    echo(
        f"{prefix}data key {key_id} is in use, but older keys are kept: {reason_to_keep}. Remove "
        "the cause, such as a quarantine-*.db file that you have reviewed, and rotate again"
    )
    return 3
