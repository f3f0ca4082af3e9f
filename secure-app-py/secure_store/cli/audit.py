"""`main.py audit verify`: recompute the chain, and hold it against the other node's anchors."""

from __future__ import annotations

import argparse
import os
import ssl
import urllib.request
from contextlib import closing
from typing import Any

import msgspec

from secure_store.cli.terminal import TOKEN_VARIABLE, Failed, add_node, given_path, node_files, say
from secure_store.config import ConfigError, https_url
from secure_store.core.audit import Checkpoint, Code, verify
from secure_store.storage.anchors import AnchorError, Pin, check_checkpoints, read_anchors
from secure_store.storage.audit_archive import archive, read_begin
from secure_store.storage.audit_files import raw_lines, segments
from secure_store.storage.database import Database
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.cli import progress
from secure_store.vendor.nodekit.config.tls import load_trusted


def add(commands: Any) -> None:
    """Add `audit` to main.py's commands."""
    audit = commands.add_parser(
        "audit",
        help="check an audit log",
        examples=["main.py audit verify --id nodeA --anchors data/nodeB/audit/anchors-nodeA.jsonl"],
    )
    actions = audit.add_subparsers(dest="action", required=True)
    check = actions.add_parser(
        "verify",
        help="recompute the chain and hold it against anchors",
        description="Recompute the chain and hold it against the heads that the other node keeps. "
        "Exit codes: 0 ok, 10 edit,\n11 delete, 12 reorder, 13 cut, 14 rewrite, 15 fork, 16 torn "
        "last line.",
        examples=[
            "main.py audit verify --id nodeA",
            "main.py audit verify --id nodeA --anchors anchors-nodeA.jsonl",
            f"{TOKEN_VARIABLE}=… main.py audit verify --id nodeA --peer https://127.0.0.1:8001",
        ],
    )
    add_node(check)
    check.add_argument("--audit_file", help="the log (default <data_dir>/audit/audit.log)")
    check.add_argument(
        "--anchors",
        action="append",
        default=[],
        help="a file of heads kept by the other node; many times",
    )
    check.add_argument(
        "--peer",
        help="https://host:port of the other node, asked for its anchors "
        f"with the token in {TOKEN_VARIABLE}",
    )
    check.add_argument("--peer_cert", default="server.crt", help="certificate of --peer")
    check.set_defaults(run=_verify)
    _add_archive(actions)


def _add_archive(actions: Any) -> None:
    away = actions.add_parser(
        "archive",
        help="move the older part of the log away",
        description="Move every full segment (64 MiB) of the log to a folder. What stays is whole "
        "to `audit verify`, and so\nis the folder: --audit_file FOLDER/audit.log. The node may be "
        "running.\nA segment stays until writes or 10,000 more requests have followed it.",
        examples=[
            "main.py audit archive --id nodeA --to /archive/nodeA",
            "main.py audit verify --id nodeA --audit_file /archive/nodeA/audit.log",
        ],
    )
    add_node(away)
    away.add_argument(
        "--audit_file",
        action="append",
        default=[],
        help="the log (default <data_dir>/audit/audit.log); many times",
    )
    away.add_argument("--to", required=True, help="the folder, made if absent")
    away.add_argument(
        "--accept",
        metavar="REASON",
        help="entries are missing or damaged, and why "
        "is known: kept beside the log, which is whole from then on",
    )
    away.set_defaults(run=_archive)


def _verify(args: argparse.Namespace) -> int:
    data_dir, keyring = node_files(args)
    log_path = given_path(args.audit_file or data_dir / "audit" / "audit.log")
    heads = _heads(args, keyring)
    if not segments(log_path) and not heads:
        raise ConfigError(f"{log_path} does not exist")
    begin = read_begin(log_path)
    size = sum(segment.stat().st_size for segment in segments(log_path))
    verdict = verify(
        progress.track("Verifying", raw_lines(log_path), size, len),
        keyring.audit_mac_key,
        heads,
        begin,
    )
    if verdict.code is Code.OK:
        anchored = f"{verdict.unanchored} after the last anchor" if heads else "no anchors given"
        count = verdict.entries + 1 - verdict.first if verdict.entries else 0
        begins = f" from entry {verdict.first} on ({begin.why})" if begin and count else ""
        changed = "; saved as text (line ends or encoding), not edited" if verdict.is_text else ""
        say(f"ok: {count} entries{begins}, {anchored}{changed}")
    else:
        say(f"{verdict.code.name.lower()}: entry {verdict.seq}: {verdict.reason}")
    return int(verdict.code)


def _archive(args: argparse.Namespace) -> int:
    data_dir, keyring = node_files(args)
    key = keyring.audit_mac_key
    files = [given_path(path) for path in args.audit_file] or [data_dir / "audit" / "audit.log"]
    with closing(Database(data_dir / "store.db", keyring)) as database:
        told = database.load_told()  # a start still looks at the lines behind this one
    for log in files:
        verdict = verify(raw_lines(log), key, (), read_begin(log))
        why = "the older ones are archived"
        if verdict.code not in (Code.OK, Code.TORN):
            wrong = f"{verdict.code.name.lower()} at entry {verdict.seq}: {verdict.reason}"
            if args.accept is None:
                raise ConfigError(f"{log}: {wrong} (--accept REASON archives it all the same)")
            why = f"accepted: {args.accept}; it was {wrong}"
        folder = given_path(args.to) / log.parent.name if len(files) > 1 else given_path(args.to)
        try:
            done = archive(log, folder, key, up_to_seq=told.line, why=why)
        except OSError as e:
            raise Failed(e) from None
        if done is None:
            say(f"{log}: nothing to move yet")
        else:
            say(f"{log}: begins with entry {done[0]}; {done[1]} segments moved to {folder}")
    return 0


def _heads(args: argparse.Namespace, keyring: Keyring) -> list[Checkpoint]:
    """Every head that is offered, each signed by this log's own node."""
    public = keyring.signer.public_key().public_bytes_raw().hex()
    heads: list[Checkpoint] = []
    try:
        for path in args.anchors:
            pin, found = read_anchors(given_path(path))
            heads += _own(found, pin, public, path)
        if args.peer is not None:
            lines = _ask(https_url(args.peer, "--peer"), args.peer_cert).split(b"\n")
            pin = msgspec.json.decode(lines[0], type=Pin)
            heads += _own(check_checkpoints(pin, lines[1:-1]), pin, public, args.peer)
    except (OSError, ValueError) as e:
        raise ConfigError(f"anchors: {e}") from None
    except AnchorError as e:
        raise ConfigError(f"anchors cannot be trusted: {e}") from None
    return heads


def _own(heads: list[Checkpoint], pin: Pin, public: str, source: str) -> list[Checkpoint]:
    if pin.public_key != public:
        raise AnchorError(f"{source} holds heads of {pin.node}, whose key is not this log's")
    return heads


def _ask(url: str, certificate: str) -> bytes:
    """GET /audit/anchors of the other node, which must present exactly this certificate."""
    token = os.environ.get(TOKEN_VARIABLE)
    if not token:
        raise ConfigError(f"--peer: the token is taken from {TOKEN_VARIABLE}, which is not set")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the certificate itself is the only trust anchor
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    load_trusted(context, given_path(certificate))
    request = urllib.request.Request(  # noqa: S310 - https_url has checked the scheme
        url + "/audit/anchors", headers={"Authorization": f"Bearer {token}"}
    )
    # No proxy, whatever the environment names: no other command goes through one.
    direct = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    with direct.open(request, timeout=10) as response:
        body: bytes = response.read()
    return body
