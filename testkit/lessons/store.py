"""Lessons on access control, auditing, encryption and replication in the secure store."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from secure_store.blocking import Refused, SecureClient, Trust, Unavailable
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.keyring import Keyring
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import TOKEN
from testkit.lessons.narration import explain, show, show_table, step, temporary_cluster
from testkit.sim.loading import ROOT, SERVICES

RULES = (
    {"pattern": "billing/*", "verbs": ["read", "write"]},
    {"pattern": "billing/master-key", "verbs": ["read", "write"], "effect": "deny"},
    {"pattern": "shared/*", "verbs": ["read"]},
)


def _connect(cluster: LiveCluster, directory: Path, token: str = TOKEN) -> SecureClient:
    return SecureClient(cluster.urls, token, tls=Trust(cert=directory / "server.crt"))


def _outcome(operation: Callable[[], object]) -> str:
    try:
        operation()
    except Refused as error:
        return str(error)
    except Unavailable:
        return "fails: no node can commit the write"
    return "200: OK"


def check_roles() -> None:
    """Try the same requests with an invalid token and with a token for one role."""
    keys = ("billing/db-password", "billing/master-key", "shared/smtp", "payroll/salaries")
    with temporary_cluster("secure") as (cluster, directory), _connect(cluster, directory) as admin:
        explain("An administrator defines the role 'billing', and creates a token with that role.")
        admin.put_policy("billing", RULES)
        token = admin.create_token("billing").token
        for key in keys:
            admin.set(key, "secret")
        show_table(
            ("pattern", "verbs", "effect"),
            [
                (rule["pattern"], ", ".join(rule["verbs"]), rule.get("effect", "allow"))
                for rule in RULES
            ],
        )
        for caption, caller_token, tried_keys in (
            (
                "Authentication comes first: the store does not know this token.",
                "a-guess",
                keys[:1],
            ),
            ("The billing token is known, so authorization decides for each key.", token, keys),
        ):
            step(caption)
            with _connect(cluster, directory, caller_token) as client:
                show_table(
                    ("key", "read", "write"),
                    [
                        (
                            key,
                            _outcome(partial(client.get, key)),
                            _outcome(partial(client.set, key, "new")),
                        )
                        for key in tried_keys
                    ],
                )
    explain(
        "Two rules match billing/master-key, and the more specific one wins. No rule matches "
        "payroll/salaries, so the request is denied."
    )


def tamper_with_audit_log() -> None:
    """Edit and delete a line of a real audit log, and run the verifier after each change."""
    with temporary_cluster("secure") as (cluster, directory):
        with _connect(cluster, directory) as admin:
            admin.set("payroll/salaries", "secret")
            admin.get("payroll/salaries")
            admin.set("shared/smtp", "secret")
        cluster.kill("nodeA")
        data_dir = directory / "data0"
        log_file = data_dir / "audit" / "audit.log"
        lines = log_file.read_bytes().splitlines(keepends=True)

        def verify(changed_lines: list[bytes]) -> None:
            log_file.write_bytes(b"".join(changed_lines))
            entries = [json.loads(line) for line in changed_lines]
            show_table(
                ("seq", "action", "key", "MAC"),
                [(e["seq"], e["action"], e.get("key", ""), f"{e['mac'][:16]}...") for e in entries],
            )
            main = ROOT / SERVICES["secure"] / "main.py"
            result = subprocess.run(
                [sys.executable, main, "audit", "verify", "--id=nodeA", f"--data_dir={data_dir}"],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                check=False,
            )
            output = result.stdout.replace(f"{data_dir}{os.sep}", "").splitlines()
            show("$ secure-store audit verify", *output, f"(exit code {result.returncode})")

        explain(
            "A user has read the salaries. Each line of the audit log has a MAC, which covers the "
            "line and the previous line's MAC. Computing a MAC needs a secret key."
        )
        verify(lines)
        index = next(i for i, line in enumerate(lines) if json.loads(line)["action"] == "get")
        step("The user edits the log, so that the line names a harmless key.")
        edited_line = lines[index].replace(b"payroll/salaries", b"canteen/menu")
        verify([*lines[:index], edited_line, *lines[index + 1 :]])
        step("The user deletes the line instead.")
        verify(lines[:index] + lines[index + 1 :])


def swap_ciphertexts() -> None:
    """Show that a ciphertext decrypts only under the name that it was encrypted for."""
    with tempfile.TemporaryDirectory() as directory:
        keyring = Keyring.open_or_create(Path(directory) / "keyring.json", os.urandom(32))
    values = {"payroll/password": b"hunter2", "guest/password": b"welcome"}
    stored = {key: keyring.encrypt(key.encode(), value) for key, value in values.items()}

    def read(key: str) -> str:
        try:
            return keyring.decrypt(key.encode(), stored[key]).decode()
        except CorruptDataError as error:
            return f"error: {error}"

    def show_rows() -> None:
        rows = [(key, f"{stored[key].hex()[-24:]}", read(key)) for key in stored]
        show_table(("key", "end of the stored bytes", "result of a read"), rows)

    explain(
        "The store encrypts each value with AES-GCM. The key's name is the associated data: it is "
        "not encrypted, but the authentication tag at the end of the ciphertext depends on it."
    )
    show_rows()
    step(
        "An attacker can write to the disk, and has a token for guest/password. The attacker "
        "copies the payroll ciphertext into that row, so that the store would decrypt it."
    )
    stored["guest/password"] = stored["payroll/password"]
    show_rows()


def lose_primary() -> None:
    """Cut the link and then kill the primary, and show that the replica sees no difference."""
    with temporary_cluster("secure") as (cluster, directory):
        trust = Trust(cert=directory / "server.crt")
        with SecureClient(cluster.urls[1], TOKEN, tls=trust, timeout=3, read_from="any") as replica:
            with SecureClient(cluster.urls[0], TOKEN, tls=trust, timeout=3) as client:
                explain("nodeA is the primary. A write is committed when both nodes have it.")
                show(f"set: {_outcome(partial(client.set, 'city', 'Balikpapan'))}")
                step(
                    "The link between the nodes is cut. nodeA acknowledges no write, because only "
                    "one disk would have it. nodeB receives nothing from nodeA."
                )
                cluster.partition("nodeB")
                show(f"set: {_outcome(partial(client.set, 'city', 'Samarinda'))}")
                show(f"nodeB has the last acknowledged value: {replica.get('city').value}")
            step(
                "Now nodeA crashes. For nodeB, nothing changes: it still receives nothing. If "
                "it promoted itself on silence, the previous step would have created two primaries."
            )
            cluster.kill("nodeA")
            show(f"set: {_outcome(partial(replica.set, 'city', 'Bontang'))}")
    explain(
        "Two nodes have no majority without each other. An operator must therefore run "
        "`secure-store promote`, or a third process, the witness, must cast the deciding vote."
    )
