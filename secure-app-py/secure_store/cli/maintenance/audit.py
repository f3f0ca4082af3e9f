"""The `audit` commands, which verify and archive an audit log.

An *anchor* is a signed checkpoint of a node's audit log that its peer stores.
"""

import os
import urllib.request
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import click
import msgspec

from secure_store.cli.common import TOKEN_VARIABLE, NodeOptions, expand_path, node_options
from secure_store.cli.failures import CommandError
from secure_store.cli.maintenance.backup import open_backup
from secure_store.cli.parsing import Group
from secure_store.config import DEFAULT_CERT, ConfigError, https_url
from secure_store.core.audit import Checkpoint, VerifyCode, verify
from secure_store.storage.audit.anchors import (
    AnchorError,
    PinnedKey,
    parse_checkpoints,
    read_anchors,
)
from secure_store.storage.audit.audit_archive import archive, read_start_marker
from secure_store.storage.audit.audit_files import raw_lines, read_tail, segments
from secure_store.storage.database.database import Database
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.cli import progress
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.config.tls import client_context

_FOREIGN_EXIT_CODE = 17  # Follows the codes of `VerifyCode`, because it can mean tampering too.

_AUDIT_HELP = """Verify or archive an audit log.

A node reports `audit_lost` if its log is deleted, truncated or renamed. SIGHUP makes it check
immediately.

A node that starts without its volume has new audit keys, so it sets an --audit_file on another disk
aside and starts an interim log. When the volume returns, the node sets the interim log aside in the
same way. It copies its own log from another --audit_file if there is one. Otherwise it reports
`audit_lost`, unless you have moved its own log back before the start.

If a node is reverted to a snapshot, a log on another disk stays complete. If that log shows writes
that the snapshot lacks, the node reports its database as damaged. The node is repaired once its
peer is the primary, and has either those writes or a later epoch. Without a witness, the peer of a
reverted primary needs `promote --force`.

If all nodes have accepted writes on old copies, such logs also show writes that the current
directories lack. A node then reports even its current database as "replaced with an older copy".
Stop all nodes, and put the current directories back. On both nodes, move audit.log* and
audit/anchors-*.jsonl elsewhere, and keep them as evidence. Then start the nodes, and run `audit
archive` with --accept for each log.
"""

audit_group = Group(
    "audit",
    help=_AUDIT_HELP,
    examples=["main.py audit verify --id nodeA --anchors data/nodeB/audit/anchors-nodeA.jsonl"],
)


@audit_group.command(
    "verify",
    examples=[
        "main.py audit verify --id nodeA",
        "main.py audit verify --id nodeA --anchors anchors-nodeA.jsonl",
        f"{TOKEN_VARIABLE}=... main.py audit verify --id nodeA --peer https://127.0.0.1:8001",
    ],
)
@node_options
@click.option(
    "--audit_file", metavar="FILE", help="The audit log. Default: <data_dir>/audit/audit.log."
)
@click.option(
    "--backup",
    metavar="FILE",
    help="Take the audit keys from this backup of the node, instead of its data directory.",
)
@click.option(
    "--anchors",
    "anchor_files",
    multiple=True,
    metavar="FILE",
    help="A file of anchors stored by the peer. Can be repeated.",
)
@click.option(
    "--peer",
    metavar="URL",
    help=f"Fetch the anchors from this node, using the token in ${TOKEN_VARIABLE}.",
)
@click.option(
    "--peer_cert", default=DEFAULT_CERT, show_default=True, help="The certificate of --peer."
)
def verify_log(
    node: NodeOptions,
    audit_file: str | None,
    backup: str | None,
    anchor_files: tuple[str, ...],
    peer: str | None,
    peer_cert: str,
) -> int:
    """Verify the HMAC chain and compare it with the peer's anchors.

    Exit codes: 0 intact, 10 entry edited, 11 entry deleted, 12 entries reordered, 13 log truncated,
    14 log rewritten, 15 log forked, 16 last line incomplete, 17 log forged or written with other
    keys. Only a verification with those keys can rule out a forgery.

    A node that logs "was written with the keys of another data directory" has moved an old log into
    damaged-N. To verify that log, pass the moved file as --audit_file, and either the old directory
    as --data_dir or a backup of it as --backup. A backup needs the master key of its time.
    """
    keyring = node.open()[1] if backup is None else open_backup(node, backup)[1]
    log_path = expand_path(audit_file or node.resolve_data_dir() / "audit" / "audit.log")
    anchors = _load_anchors(keyring, anchor_files, peer, peer_cert)
    if not segments(log_path) and not anchors:
        raise ConfigError(f"{log_path} does not exist")
    start = read_start_marker(log_path)
    size = sum(segment.stat().st_size for segment in segments(log_path))
    lines = progress.track("Verifying", raw_lines(log_path), size, len)
    result = verify(lines, keyring.audit_mac_key, anchors, start)
    # Other keys cannot explain a failure of the log next to the keyring, or of one with anchors,
    # which are signed with that keyring.
    may_be_foreign = (audit_file or backup) and not (result.entries or anchors)
    if may_be_foreign and read_tail(log_path, keyring.audit_mac_key).is_foreign:
        echo(
            f"foreign: {log_path} is forged, or was written with other keys. A node has new audit "
            "keys after a restore or on a new disk. In that case, pass an earlier backup of it as "
            "--backup, or its earlier directory as --data_dir."
        )
        return _FOREIGN_EXIT_CODE
    if result.code is VerifyCode.OK:
        count = result.entries + 1 - result.first if result.entries else 0
        summary = f"ok: {count} entries"
        if start and count:
            summary += f" starting at entry {result.first} ({start.reason})"
        summary += (
            f", {result.unanchored} after the last anchor" if anchors else ", no anchors given"
        )
        if result.was_reformatted:
            summary += "; the line endings or encoding changed, but the content is intact"
        echo(summary)
    else:
        echo(f"{result.code.name.lower()}: entry {result.seq}: {result.reason}")
    return int(result.code)


@audit_group.command(
    "archive",
    examples=[
        "main.py audit archive --id nodeA --to /archive/nodeA",
        "main.py audit verify --id nodeA --audit_file /archive/nodeA/audit.log",
    ],
)
@node_options
@click.option(
    "--audit_file",
    "audit_files",
    multiple=True,
    metavar="FILE",
    help="The audit log. Can be repeated. Default: <data_dir>/audit/audit.log.",
)
@click.option(
    "--to",
    "destination",
    required=True,
    metavar="DIR",
    help="The archive directory. It is created if it does not exist.",
)
@click.option(
    "--accept",
    metavar="REASON",
    help="Archive a log with missing or corrupt entries. The reason is stored next to the "
    "remaining log, which then passes verification.",
)
def archive_log(
    node: NodeOptions, audit_files: tuple[str, ...], destination: str, accept: str | None
) -> None:
    """Move old log segments to an archive directory.

    This command moves every full segment (64 MiB). The node may be running. Afterward, both the
    remaining log and DIR/audit.log pass `audit verify`. The segments' numbers keep increasing even
    if you empty DIR. The command refuses a directory that contains a log with other keys, a file
    named like the log itself, or a partial copy of a segment.

    A segment is not moved until a write or 10,000 more requests have been logged after it.
    """
    data_dir, keyring = node.open()
    mac_key = keyring.audit_mac_key
    logs = [expand_path(path) for path in audit_files] or [data_dir / "audit" / "audit.log"]
    if len({(log.parent.name, log.name) for log in logs}) < len(logs):
        raise ConfigError("two logs would share one archive: give each its own command and --to")
    for log in logs:
        if not segments(log):
            raise ConfigError(f"{log} does not exist")
    with closing(Database(data_dir / "store.db", keyring)) as database:
        # A starting node reads the entries after the watermark to find writes that still lack an
        # audit entry, so those entries must not be archived.
        watermark = database.load_watermark()
    for log in logs:
        # The reason is stored in the authenticated start marker, in its released wording.
        reason = "the older ones are archived"
        if problem := _find_damage(log, mac_key):
            if accept is None:
                raise ConfigError(f"{log}: {problem} (use --accept REASON to archive it anyway)")
            reason = f"accepted: {accept}; it was {problem}"
        directory = expand_path(destination)
        if len(logs) > 1:
            directory /= log.parent.name
        try:
            archived = archive(log, directory, mac_key, up_to_seq=watermark.line, reason=reason)
        except OSError as e:
            raise CommandError(e) from None
        if archived is None:
            echo(f"{log}: nothing to move yet")
        else:
            first_seq, count = archived
            echo(f"{log}: now starts at entry {first_seq}; {count} segments moved to {directory}")
        if problem and (problem := _find_damage(log, mac_key)):
            raise CommandError(
                f"{log} still fails verification ({problem}), because that entry's segment cannot "
                "be moved yet: repeat this command when the node has started a later segment"
            )


def _find_damage(log: Path, mac_key: bytes) -> str:
    """Return why a log fails verification, or "". A running node may be writing the last line."""
    result = verify(raw_lines(log), mac_key, (), read_start_marker(log))
    if result.code in (VerifyCode.OK, VerifyCode.TORN):
        return ""
    return f"{result.code.name.lower()} at entry {result.seq}: {result.reason}"


def _load_anchors(
    keyring: Keyring, anchor_files: Sequence[str], peer: str | None, peer_cert: str
) -> list[Checkpoint]:
    """Load anchors from files and from the peer. All must be signed with this node's key."""
    public_key = keyring.signer.public_key().public_bytes_raw().hex()
    anchors: list[Checkpoint] = []
    try:
        for path in anchor_files:
            pinned_key, checkpoints = read_anchors(expand_path(path))
            _check_signer(pinned_key, public_key, path)
            anchors += checkpoints
        if peer is not None:
            lines = _fetch_anchors(https_url(peer, "--peer"), peer_cert).split(b"\n")
            pinned_key = msgspec.json.decode(lines[0], type=PinnedKey)
            anchors += parse_checkpoints(pinned_key, lines[1:-1])
            _check_signer(pinned_key, public_key, peer)
    except (OSError, ValueError) as e:
        raise ConfigError(f"cannot load the anchors: {e}") from None
    except AnchorError as e:
        raise ConfigError(f"the anchors cannot be trusted: {e}") from None
    return anchors


def _check_signer(pinned_key: PinnedKey, public_key: str, source: str) -> None:
    if pinned_key.public_key != public_key:
        raise AnchorError(
            f"{source} contains anchors of {pinned_key.node}, signed with another log's key"
        )


def _fetch_anchors(url: str, certificate: str) -> bytes:
    """Request `/audit/anchors` from the peer, which must present the given certificate."""
    token = os.environ.get(TOKEN_VARIABLE)
    if not token:
        raise ConfigError(f"--peer requires a token in {TOKEN_VARIABLE}, which is not set")
    context = client_context(expand_path(certificate))
    context.check_hostname = False  # The pinned certificate is the only trust anchor.
    request = urllib.request.Request(  # noqa: S310 - https_url has checked the scheme
        url + "/audit/anchors", headers={"Authorization": f"Bearer {token}"}
    )
    # Ignore proxy settings in the environment, as all other commands do.
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    with opener.open(request, timeout=10) as response:
        body: bytes = response.read()
    return body
