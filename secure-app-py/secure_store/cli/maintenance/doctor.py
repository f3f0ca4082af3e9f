"""The `doctor` command, which checks a node's stored data and its production readiness.

The checks only read, so they are safe to use while the node is running. Each returns a list of
problems, which is empty if the check passes.
"""

import os
import shutil
import sys
import time
from collections.abc import Callable, Collection
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from secure_store import blocking
from secure_store.cli.common import (
    TOKEN_VARIABLE,
    NodeOptions,
    expand_path,
    node_options,
    retry_on_key_rotation,
    warn,
)
from secure_store.cli.failures import CommandError
from secure_store.cli.maintenance.directory import DirectoryDoctor, private_copy
from secure_store.cli.parsing import Command
from secure_store.cli.remote import ConnectionOptions, run_admin_request
from secure_store.client import Refused, SecureClient, SecureError
from secure_store.config import (
    DEFAULT_CERT,
    DEFAULT_KEY,
    ConfigError,
    find_keys_in_data_dir,
    https_url,
)
from secure_store.core.access.token_changes import PutToken
from secure_store.core.audit import VerifyCode, verify
from secure_store.core.replication.effects import DurableState
from secure_store.core.replication.messages import Role
from secure_store.node import master_key_monitor
from secure_store.node.logins import role_monitor
from secure_store.storage.audit.audit_archive import read_start_marker
from secure_store.storage.audit.audit_files import entries_after, raw_lines, segments
from secure_store.storage.backup import BackupError, read_manifest
from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database
from secure_store.storage.integrity.commit_marker import describe_lost_commits, read_marker
from secure_store.storage.integrity.rollback import detect_rollback
from secure_store.storage.keyring import Keyring, append_suffix, old_suffixes, read_master_key
from secure_store.storage.static_access import describe_unusable_file, read_tokens_file
from secure_store.transport.link import PEER_NAME
from secure_store.transport.tls import certificate_hosts, certificate_problems, covers, key_problems
from secure_store.vendor.nodekit.cli.terminal import echo
from secure_store.vendor.nodekit.lifecycle.doctor import doctor_options
from secure_store.vendor.nodekit.lifecycle.set_aside import SET_ASIDE_PREFIX
from secure_store.vendor.nodekit.peers.access_comparison import describe_difference
from secure_store.vendor.nodekit.system import remedies
from secure_store.vendor.nodekit.system.data_dir import is_in_use
from secure_store.vendor.nodekit.system.files import suggest_chmod
from secure_store.witness.record_file import has_record

MAX_BACKUP_AGE_DAYS = 8
MIN_FREE_BYTES = 1 << 30
MIN_FREE_FRACTION = 0.05

# Audit actions that record a change in the state of the peer connection.
_LINK_ACTIONS = {"pair.apart", "pair.linked", "pair.in_step", "pair.started", "pair.stopping"}

# The warnings in `/readyz` that make the item `tokens` fail.
_ACCESS_WARNINGS = (
    role_monitor.OVERRIDE_WARNING,
    role_monitor.UNDEFINED_WARNING,
    *(describe_unusable_file(kind) for kind in ("tokens", "policies")),
    *(describe_difference(kind, PEER_NAME) for kind in ("tokens", "policies")),
)

# Node flags that are accepted and ignored, so that a node's command line can be pasted unchanged.
_IGNORED_NODE_FLAGS = (
    "--addr",
    "--peers",
    "--join",
    "--replica",
    "--primary",
    "--replication",
    "--policies_file",
    "--audit_keys",
    "--issuer_proxy",
    "--issuer_no_proxy",
    "--max_body_bytes",
    "--log_format",
    "--log_level",
)


@dataclass
class DoctorContext:
    """The command's options and the data that the checks have loaded so far."""

    node: NodeOptions
    data_dir: Path
    keyring: Keyring
    audit_files: list[Path]
    cert: str
    key: str
    tls_ca: str | None
    peer_certs: tuple[str, ...]
    witness: str | None
    witness_certs: tuple[str, ...]
    advertise_url: str | None
    tokens_file: str | None
    tls_min: str
    backups: str | None
    url: str | None
    state: DurableState = field(default_factory=DurableState)
    tokens: list[PutToken] = field(default_factory=list)


def _check_database(context: DoctorContext) -> list[str]:
    """Check that every row decrypts and none is missing. Load the state that other checks use."""
    data_dir = context.data_dir
    with (
        nullcontext(data_dir)
        if is_in_use(data_dir)
        else private_copy(data_dir, context.keyring) as source
    ):
        return retry_on_key_rotation(data_dir, lambda: _inspect_database(context, source), bool)


def _inspect_database(context: DoctorContext, source: Path) -> list[str]:
    _, context.keyring = context.node.open()
    path = context.data_dir / "store.db"
    marker = read_marker(context.data_dir)  # Read it first, because the node may be running.
    database = Database(source / path.name, context.keyring)
    problems: list[str] = []
    try:
        if lost_commits := describe_lost_commits(marker, database):
            problems.append(f"{path}: {lost_commits}")
        if rollback := detect_rollback(
            database, context.audit_files, context.keyring.audit_mac_key
        ):
            problems.append(rollback)
        database.begin_read()
        problems += database.inspect()
        if not problems:
            context.state = database.load_state()
            context.tokens = list(database.load_tokens().by_accessor.values())
    except DATABASE_ERRORS as e:
        problems.append(f"{path}: {e}")
    finally:
        database.close()
    return problems


def _check_leftovers(context: DoctorContext) -> list[str]:
    problems = [
        f"{copy} is a quarantined copy of a replaced primary: review it, then move it elsewhere"
        for copy in sorted(context.data_dir.glob("quarantine-*.db"))
    ]
    problems += [
        f"{directory} contains damaged files: check the disk, then move the directory elsewhere"
        for directory in sorted(context.data_dir.glob(f"{SET_ASIDE_PREFIX}*"))
    ]
    if len(key_ids := context.keyring.key_ids) > 1:
        problems.append(f"data keys {key_ids} are in use: a rotation has not finished")
    return problems


def _check_master_key(context: DoctorContext) -> list[str]:
    path = context.node.resolve_master_key()
    problems = [
        f"{key} is stored with the data that it protects: move it, and use --master_key_file"
        for key in find_keys_in_data_dir(context.data_dir, path)
    ]
    try:
        read_master_key(path)
    except ConfigError as e:
        problems.append(str(e))
    for suffix in (".next", *old_suffixes(path)):
        if append_suffix(path, suffix).exists():
            problems.append(
                f"{append_suffix(path, suffix)} is left over from a master key rotation"
            )
    return problems + _fetch_warnings(context, [master_key_monitor.WARNING])


def _check_certificates(context: DoctorContext) -> list[str]:
    cert = expand_path(context.cert)
    problems = _check_certificate_files(context) + key_problems(cert, expand_path(context.key))
    if not problems:
        problems += _check_certificate_hosts(context, certificate_hosts(cert))
    if context.tls_ca is not None:  # The authority replaces the pins.
        return problems
    if not context.peer_certs:
        problems.append("no --peer_cert: both nodes share one private key")
    if context.witness is not None and not context.witness_certs:
        problems.append("no --witness_cert: the witness shares this node's private key")
    return problems


def _check_certificate_files(context: DoctorContext) -> list[str]:
    return certificate_problems(
        expand_path(context.cert),
        [expand_path(path) for path in context.peer_certs],
        [expand_path(path) for path in context.witness_certs],
    )


def _check_certificate_hosts(context: DoctorContext, hosts: tuple[str, ...]) -> list[str]:
    """Check that clients which verify host names can follow a redirect to this node."""
    if context.advertise_url is not None:
        host = urlsplit(https_url(context.advertise_url, "--advertise_url")).hostname or ""
        if not covers(hosts, host):
            return [f"{context.cert} is not valid for {host}, the host in --advertise_url"]
    elif not any("*" not in host for host in hosts):
        return [f"{context.cert} names no host to which clients can be sent: use --advertise_url"]
    return []


def _check_tls_version(context: DoctorContext) -> list[str]:
    if context.tls_min == "1.3":
        return []
    return ["TLS 1.2 is enabled: use --tls_min=1.3 if all clients support it (Windows 10 does not)"]


def _check_tokens(context: DoctorContext) -> list[str]:
    if context.tokens_file is None:
        problems = [
            "no --tokens_file: the demo tokens are enabled; run "
            + remedies.command("token", "bootstrap", "tokens.json", "--role", "admin")
        ]
    else:
        entries = read_tokens_file(expand_path(context.tokens_file))
        problems = [
            f"static token {entry.name!r} is stored in plaintext: use sha256"
            for entry in entries
            if entry.token
        ]
        if not entries:
            problems.append(f"{context.tokens_file} contains no token")
    for token in context.tokens:
        if not token.expires_ms:
            problems.append(f"token {token.accessor} ({token.name or 'no name'}) never expires")
    return problems + _fetch_warnings(context, _ACCESS_WARNINGS)


def _fetch_warnings(context: DoctorContext, relevant: Collection[str]) -> list[str]:
    """Return the relevant warnings in the running node's `/readyz`, which needs no token."""
    if context.url is None:
        return []  # The item `service` reports the missing flag.
    try:
        trust = blocking.Trust(cert=expand_path(context.cert))
        with blocking.SecureClient(context.url, tls=trust) as client:
            readiness = client.ask(context.url, "GET", "/readyz")
    except (SecureError, OSError, ValueError) as e:
        if not (isinstance(e, Refused) and e.status == 503):
            return [f"cannot read the running node's warnings: {e}"]
        readiness = e.body  # A node that is not ready lists its warnings too.
    return [warning for warning in readiness.get("warnings", ()) if warning in relevant]


def _check_replication(context: DoctorContext) -> list[str]:
    """Check that the node has a peer and that the replica has every acknowledged write."""
    state = context.state
    if problems := _check_peer_connection(context):
        return problems
    if state.role is Role.UNJOINED or not state.peer_url:
        return ["this node has no peer: acknowledged writes are stored on one disk"]
    if state.role is Role.PRIMARY and not state.in_step:
        return [f"the replica {state.peer_id} is not in step: writes are stored on one disk"]
    if (
        state.role is Role.REPLICA
        and not state.confirmed_in_step
        and state.handover_position is None
    ):
        return ["the primary has not confirmed that this replica is in step"]
    return []


def _check_audit(context: DoctorContext) -> list[str]:
    """Check the audit log's integrity, its copies, and the peer's signed checkpoints (anchors)."""
    files = context.audit_files
    problems = _check_audit_chain(context)
    if len(files) < 2:
        problems.append("only one --audit_file: add a second one on another disk")
    elif len({path.parent.stat().st_dev for path in files if path.parent.exists()}) < 2:
        problems.append("all audit files are on the same disk")
    if not any((context.data_dir / "audit").glob("anchors-*.jsonl")):
        problems.append("this node stores no anchors of the peer's audit log")
    return problems


def _check_audit_chain(context: DoctorContext) -> list[str]:
    problems = []
    for path in context.audit_files:
        start, mac_key = read_start_marker(path), context.keyring.audit_mac_key
        result = verify(raw_lines(path), mac_key, (), start)
        # The last line is incomplete. A running node may still be writing it, so check again.
        if result.code is VerifyCode.TORN:
            time.sleep(0.2)
            result = verify(raw_lines(path), mac_key, (), start)
        if not segments(path):
            problems.append(f"audit log {path}: does not exist")
        elif result.code is not VerifyCode.OK:
            problems.append(f"audit log {path}: {result.code.name.lower()} at {result.seq}")
    return problems


def _check_peer_connection(context: DoctorContext) -> list[str]:
    """Report a lost peer connection if that is the latest connection event in the audit log."""
    latest = None
    for entry, _ in entries_after(context.audit_files[0], 0):
        if entry.action in _LINK_ACTIONS:
            latest = entry
    if latest is None or latest.action != "pair.apart":
        return []
    return [f"disconnected from the peer since {latest.ts}: {latest.detail}"]


def _check_backups(context: DoctorContext) -> list[str]:
    if context.backups is None:
        return ["no --backups: specify the directory that contains the backups"]
    directory = expand_path(context.backups)
    backups: list[tuple[float, Path]] = []
    try:
        for path in directory.iterdir():
            try:
                manifest = read_manifest(path)
            except BackupError, OSError:
                continue
            if manifest.cluster_id == context.state.cluster_id:
                backups.append((path.stat().st_mtime, path))
    except OSError as e:
        return [f"--backups: {directory}: {e.strerror}"]
    if not backups and context.state.role is Role.REPLICA:
        remedy = f"create one on the primary {context.state.peer_url}"
        return [f"{directory} contains no backup of this cluster; {remedy}"]
    if not backups:
        out = directory / time.strftime("backup-%Y%m%d-%H%M%S")
        command = remedies.command(
            "backup", "--out", out, "--data_dir", context.data_dir, *context.node.key_flags()
        )
        return [f"{directory} contains no backup of this cluster; run {command}"]
    modified_at, newest = max(backups)
    age_days = (time.time() - modified_at) / 86_400
    if age_days > MAX_BACKUP_AGE_DAYS:
        return [f"the newest backup, {newest}, is {age_days:.0f} days old"]
    return []


def _check_disk(context: DoctorContext) -> list[str]:
    problems = []
    for directory in dict.fromkeys((context.data_dir, *(p.parent for p in context.audit_files))):
        if not directory.exists():
            continue
        usage = shutil.disk_usage(directory)
        if usage.free < MIN_FREE_BYTES or usage.free < usage.total * MIN_FREE_FRACTION:
            problems.append(f"{directory}: {usage.free >> 20} MiB free of {usage.total >> 20} MiB")
        # The data directory's own mode already protects its subdirectories.
        is_protected = context.data_dir in directory.parents
        if sys.platform != "win32" and not is_protected and directory.stat().st_mode & 0o007:
            problems.append(
                f"{directory} is accessible to all users: {suggest_chmod(directory, 'o=')}"
            )
    return problems


def _check_service(context: DoctorContext) -> list[str]:
    url = context.url
    if url is None or not os.environ.get(TOKEN_VARIABLE):
        return [f"not checked: pass --url and set {TOKEN_VARIABLE}"]

    async def inspect(client: SecureClient) -> list[str]:
        problems = []
        try:
            await client.ask(url, "GET", "/readyz")
        except SecureError as e:
            problems.append(f"{url} is not ready: {e}")
        status = await client.ask(url, "GET", "/status")
        metrics = await client.ask(url, "GET", "/metrics")
        if status["apart"]:  # The reason why the nodes are disconnected.
            problems.append(f"the peer is unreachable: {status['apart']}")
        if status["degraded"]:
            problems.append("the node is degraded: writes are stored on one disk")
        if reason := status.get("witness", {}).get("reason"):
            problems.append(f"the pair cannot fail over: {reason}")
        if status["demo_tokens"]:
            problems.append("the demo tokens are enabled")
        for name in ("audit_refusals", "writes_unknown", "damaged_reads"):
            if metrics.get(name):
                problems.append(f"secure_store_{name} is {metrics[name]}")
        return problems

    try:
        return run_admin_request(ConnectionOptions(url=[url], cert=[context.cert]), inspect)
    except CommandError as e:
        warn(str(e))
        return [f"{url} does not respond"]


CHECKS: dict[str, Callable[[DoctorContext], list[str]]] = {
    "master-key": _check_master_key,
    "certificate": _check_certificates,
    "tls": _check_tls_version,
    "tokens": _check_tokens,
    "replication": _check_replication,
    "audit": _check_audit,
    "data": _check_leftovers,
    "backups": _check_backups,
    "disk": _check_disk,
    "service": _check_service,
}


def _ignore_node_flags(callback: Callable[..., int]) -> Callable[..., int]:
    for flag in _IGNORED_NODE_FLAGS:
        callback = click.option(flag, hidden=True, expose_value=False)(callback)
    for flag in ("--behind_nat", "--classroom", "--require_prepared_dir"):  # A value is optional.
        callback = click.option(
            flag, is_flag=False, flag_value="true", hidden=True, expose_value=False
        )(callback)
    return callback


@click.command(
    "doctor",
    cls=Command,
    examples=[
        "main.py doctor --id nodeA",
        "main.py doctor --production --id nodeA --master_key_file /secure/a.key \\",
        "    --tokens_file tokens.json --audit_file /a/audit.log --audit_file /b/audit.log \\",
        "    --backups /backups",
        "main.py doctor --only certificate --id nodeA --cert a.crt --key a.key",
    ],
)
@node_options
@click.option("--production", is_flag=True, help="Run the production checklist.")
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(tuple(CHECKS)),
    help="Run only this item of the checklist. Can be repeated.",
)
@click.option(
    "--tls_cert",
    "--cert",
    "cert",
    default=DEFAULT_CERT,
    show_default=True,
    help="The node's certificate.",
)
@click.option(
    "--tls_key",
    "--key",
    "key",
    default=DEFAULT_KEY,
    show_default=True,
    help="The node's private key.",
)
@click.option("--tls_ca", metavar="FILE", help="The authority that the node trusts.")
@click.option(
    "--peer_cert", "peer_certs", multiple=True, help="A pinned peer certificate. Can be repeated."
)
@click.option("--witness", metavar="URL", help="URL of the node's witness.")
@click.option(
    "--witness_cert", "witness_certs", multiple=True, help="A pinned witness certificate."
)
@click.option(
    "--advertise_addr",
    "--advertise_url",
    "advertise_url",
    metavar="URL",
    help="The URL that the node gives to clients.",
)
@click.option("--tokens_file", metavar="FILE", help="The node's static tokens.")
@click.option("--audit_file", multiple=True, help="An audit log of the node. Can be repeated.")
@click.option(
    "--tls_min",
    type=click.Choice(("1.2", "1.3")),
    default="1.2",
    help="The node's minimum TLS version.",
)
@click.option("--backups", metavar="DIR", help="The directory that contains the node's backups.")
@click.option(
    "--url", metavar="URL", help=f"URL of the running node. Requires a token in ${TOKEN_VARIABLE}."
)
@doctor_options
@_ignore_node_flags
def doctor_command(
    node: NodeOptions,
    production: bool,
    only: tuple[str, ...],
    audit_file: tuple[str, ...],
    prepare: str | None,
    accept_data_loss: bool,
    **options: Any,
) -> int:
    """Check a node's stored data and configuration.

    By default, this command decrypts all stored data and verifies the audit log and certificates.
    With --production, it runs the production checklist instead. Pass the same flags that the node
    uses. The exit code is 1 if there is any problem.

    The directory's cluster, member, position and next step are printed to standard error. For
    --prepare, the witness's ID is `.witness`. The checks also work while the node is running.

    Use --accept_data_loss on one node only, the one with the most data. It keeps the readable keys
    and policies, and drops all tokens and secret IDs. The node becomes the primary, and its peer
    quarantines its own data. The command works on an encrypted copy in the temporary directory,
    which needs the space for two copies.

    A repair from the other node needs free space of the size of that node's store.db, in addition
    to the usual reserve. A replica that has fallen behind the log needs up to twice that.
    `disk_problem` in /status shows what is missing. Saving a database that was deleted while its
    node runs needs the space for one copy.

    A node whose directory was copied or moved to another file system logs "is a copy", and serves
    no data until it reaches the other node. On some file systems, chown or chmod on the file
    `origin` has the same effect. If a copied or outdated node has lost its peer, run `promote
    --force` on it. If a primary logs "Primary holds less than its replica", stop it until the
    replica has taken over, if necessary with `promote --force`.

    The items of the production checklist have these requirements:

    master-key: The key is a private file outside the data directory, and no files are left over
    from a rotation. With --url, the node has no warning about its key file.

    certificate: The certificate is valid for at least 14 more days, names the node's host, and has
    a private key. The peer and the witness have their own certificates, which are pinned or issued
    by --tls_ca.

    tls: --tls_min=1.3 is set. This is possible only if all clients support TLS 1.3.

    tokens: The tokens file contains only hashes. All other tokens expire. With --url, the node has
    no warning about its tokens file or policies file.

    replication: The replica is in step.

    audit: Two --audit_file copies are on different disks, both are intact, and the peer's anchors
    are stored.

    data: All data decrypts, nothing is quarantined or set aside, and no rotation is unfinished.

    backups: The newest backup is at most 8 days old.

    disk: At least 1 GiB and 5% of each disk are free, and other users cannot access the
    directories.

    service: The node is ready, and has not rejected requests because of the audit log. With a
    witness, the pair can fail over.
    """
    audit_files = [expand_path(path) for path in audit_file]
    directory = DirectoryDoctor(node, audit_files)
    if prepare is not None or accept_data_loss or has_record(node.resolve_data_dir()):
        return directory.run(prepare=prepare, accept_data_loss=accept_data_loss)
    if not (production or only) and node.resolve_data_dir().is_dir():
        directory.describe()
    data_dir, keyring = node.open()
    if not (data_dir / "store.db").exists():
        raise ConfigError(f"{data_dir / 'store.db'} does not exist")
    audit_files = audit_files or [data_dir / "audit" / "audit.log"]
    context = DoctorContext(node, data_dir, keyring, audit_files, **options)
    if production or only:
        return _run_checklist(context, only or tuple(CHECKS))
    return _run_basic_checks(context)


def _run_basic_checks(context: DoctorContext) -> int:
    problems = _check_database(context) + _check_audit_chain(context)
    problems += _check_certificate_files(context)
    key = expand_path(context.key)
    # The default key file is not expected to match a certificate that was given explicitly.
    should_match = context.key != DEFAULT_KEY or context.cert == DEFAULT_CERT
    if not problems and key.exists() and should_match:
        problems += key_problems(expand_path(context.cert), key)
    problems += _check_peer_connection(context)
    for problem in problems:
        echo(problem)
    echo(f"{len(problems)} problem(s)" if problems else "ok")
    return 1 if problems else 0


def _run_checklist(context: DoctorContext, names: tuple[str, ...]) -> int:
    database_problems = _check_database(context)  # Runs first, because it loads the state.
    failure_count = 0
    for name in names:
        problems = CHECKS[name](context)
        if name == "data":
            problems = database_problems + problems
        failure_count += bool(problems)
        echo(f"{'FAIL' if problems else 'ok  '}  {name}")
        for problem in problems:
            echo(f"      {problem}")
    echo(f"{failure_count} of {len(names)} items fail" if failure_count else "ok")
    return 1 if failure_count else 0
