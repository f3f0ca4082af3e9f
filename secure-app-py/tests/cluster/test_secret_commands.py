"""Tests of the commands that read, write, import and export secrets."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from secure_store.blocking import Forbidden
from store_support.shared_pair import Store, running_store

pytestmark = [pytest.mark.cluster, pytest.mark.full]

PRIVATE_KEY = b"-----BEGIN KEY-----\nAAAA\n-----END KEY-----\n"


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running_store(tmp_path_factory.mktemp("commands")) as running:
        yield running


def put(store: Store, secrets: dict[str, object]) -> None:
    store.client().txn([{"op": "set", "key": k, "value": v} for k, v in secrets.items()])


def folder(store: Store, prefix: str) -> dict[str, object]:
    client = store.client()
    return {key.removeprefix(prefix): client.get(key).value for key in client.list(prefix)}


# set and get


@pytest.mark.parametrize(
    ("stdin", "value"),
    [
        (b"hunter2\n", "hunter2"),
        ("caf\u00e9\r\n".encode("utf-8-sig"), "caf\u00e9"),
        (b"user\0password", "user\0password"),
        (PRIVATE_KEY, PRIVATE_KEY.decode()),
    ],
)
def test_set_stores_piped_text(store: Store, stdin: bytes, value: str) -> None:
    assert store.command("set", "piped", stdin=stdin).exit_code == 0
    assert store.client().get("piped").value == value
    assert store.command("get", "piped").stdout == value.removesuffix("\n") + "\n"


@pytest.mark.parametrize(
    "stdin",
    [
        b"A\0\234\177\20\342",
        b"A\0B\0",
        "AB".encode("utf-16"),
        b"\xff\xfe\x91\x4e\x22\x7f",
        b"0\x82\n\x01",
    ],
)
def test_binary_input_is_rejected_or_preserved(store: Store, tmp_path: Path, stdin: bytes) -> None:
    rejected = store.command("set", "binary", stdin=stdin)
    assert (rejected.exit_code, "--binary" in rejected.stderr) == (2, True)
    assert "convert it to UTF-8" in rejected.stderr
    assert store.command("set", "binary", "--binary", stdin=stdin).exit_code == 0
    assert store.command("get", "binary").stdout_bytes == stdin
    assert store.client().get_bytes("binary").value == stdin
    store.command("get", "binary", "--out", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == stdin
    assert sys.platform == "win32" or (tmp_path / "out").stat().st_mode & 0o077 == 0
    assert store.run_variables("--env", "B=binary").exit_code == 2


def test_empty_input_does_not_replace_a_secret(store: Store) -> None:
    put(store, {"precious": "kept"})
    for options in ((), ("-",), ("--binary",)):
        assert store.command("set", "precious", *options).exit_code == 2
    assert store.client().get("precious").value == "kept"
    assert store.command("set", "precious", "").exit_code == 0


@pytest.mark.parametrize("arguments", [("PW=hunter2",), ("PW=hunter2", "OTHER=x")])
def test_assignment_never_becomes_a_key_name(store: Store, arguments: tuple[str, ...]) -> None:
    result = store.command("set", *arguments, stdin=b"rest of the CI script")
    assert (result.exit_code, "hunter2" in result.output) == (2, False)
    assert store.audit_entries("hunter2") == []


@pytest.mark.parametrize("key", ["/app/db", "a/./b"])
def test_stray_slash_needs_force(store: Store, key: str) -> None:
    assert store.command("set", key, "x").exit_code == 2
    assert store.command("set", key, "x", "--force").exit_code == 0


def test_get_selects_a_field_or_a_version(store: Store) -> None:
    put(store, {"db": {"user": "ana", "port": 5432}})
    put(store, {"db": {"user": "budi"}})
    assert store.command("get", "db", "--field", "user").stdout == "budi\n"
    assert store.command("get", "db", "--field", "port", "--version", "1").stdout == "5432\n"
    assert store.command("get", "db", "--field", "port").exit_code == 1


def test_list_history_delete_and_destroy(store: Store) -> None:
    put(store, {"life/a": 1, "life/b": 1})
    put(store, {"life/a": 2})
    assert store.command("list", "life/").stdout == "life/a\nlife/b\n"
    assert store.command("delete", "life/a").exit_code == 0
    assert store.command("destroy", "life/a", "--version", "1").exit_code == 0
    rows = store.command("history", "life/a").stdout.splitlines()[1:]
    assert [row.split()[-1] for row in rows] == ["destroyed", "deleted"]
    assert store.command("list", "life/").stdout == "life/b\n"
    assert store.command("undelete", "life/a").exit_code == 0
    assert store.command("destroy", "life/b").exit_code == 0
    assert folder(store, "life/") == {"a": 2}
    assert store.command("delete", "life/b").exit_code == 1


def test_delete_never_allows_destroy(store: Store) -> None:
    put(store, {"rights/a": 1, "rights/b": 1})
    allow = {"pattern": "rights/*", "verbs": ["read", "write", "delete"]}
    token = store.token_for("careful", allow)
    assert store.client(token).delete("rights/a").version == 1
    with pytest.raises(Forbidden, match="the verb destroy"):
        store.client(token).destroy("rights/a")
    for method, path, body in (
        ("POST", "destroy", {"versions": [1]}),
        ("DELETE", "metadata", None),
        ("POST", "metadata", {"max_versions": 1}),
        ("POST", "metadata", {"delete_version_after": "1s"}),
    ):
        assert store.send(method, f"/v1/secret/{path}/rights/a", body, token).status == 403
    assert store.client(token).undelete("rights/a").version == 1
    cleaner = store.token_for("cleaner", {**allow, "verbs": ["delete", "destroy"]})
    with pytest.raises(Forbidden):
        store.client(token).create_child_token("cleaner")
    store.client(cleaner).destroy("rights/b")


# run


def test_run_exports_unchanged_names_beside_normalized_ones(store: Store) -> None:
    put(store, {"af/A__B": "1", "af/TF_VAR_db": "2", "af/db-user": "3", "af2/other": "4"})
    expected = {"A__B": "1", "A_B": "1", "TF_VAR_db": "2", "TF_VAR_DB": "2", "DB_USER": "3"}
    assert store.run_variables("--prefix", "af/") == expected
    assert store.run_variables("--prefix", "af") == expected


def test_run_does_not_start_until_conflicts_are_resolved(store: Store, monkeypatch) -> None:
    put(store, {"c1/token": "1", "c2/token": "2", "c3": {"port": 5432}})
    monkeypatch.setenv("PORT", "8080")
    options = ("--prefix", "c1", "--prefix", "c2", "--fields", "c3")
    assert "c1/token and c2/token" in store.run_variables(*options).stderr
    options += ("--env", "SECOND=c2/token")
    assert "c3#port would change" in store.run_variables(*options).stderr
    options += ("--field", "PGPORT=c3#port")
    variables = store.run_variables(*options)
    assert (variables["TOKEN"], variables["SECOND"], variables["PGPORT"]) == ("1", "2", "5432")


def test_run_prefix_may_end_at_another_separator(store: Store) -> None:
    put(store, {"flat_PW": "1", "flatter_PW": "2"})
    for prefix in ("flat_", "flat"):
        assert store.run_variables("--prefix", prefix)["PW"] == "1"
    assert store.run_variables("--prefix", "fla").exit_code == 1


def test_run_does_not_start_without_its_secrets(store: Store) -> None:
    put(store, {"billing/db": "x", "billing/keys/a": "y"})
    reader = store.token_for("reader", {"pattern": "billing/*", "verbs": ["read"]})
    assert store.run_variables("--prefix", "billing/", token=reader).exit_code == 1
    assert store.run_variables("--prefix", "billing/", "--allow_empty", token=reader) == {}
    billing = store.token_for(
        "billing",
        {"pattern": "billing/*", "verbs": ["read", "list"]},
        {"pattern": "billing/keys/*", "verbs": ["read"], "effect": "deny"},
    )
    assert "billing/keys/a: 403" in store.run_variables("--prefix", "billing", token=billing).stderr


def test_empty_prefix_is_rejected(store: Store) -> None:
    put(store, {"unset/a": "1"})
    for result in (
        store.run_variables("--prefix", ""),
        store.run_variables("--prefix", "unset/", "--prefix", "", "--allow_empty"),
        store.command("export", "--prefix", ""),
        store.command("import", "-", "--prefix", "", stdin=b"TOP_LEVEL=1"),
    ):
        assert (result.exit_code, result.stdout) == (2, "")
        assert "--prefix" in result.stderr
    assert list(store.client().list("TOP_LEVEL")) == []
    assert store.command("import", "-", stdin=b"WITHOUT_PREFIX=1").exit_code == 0
    assert '"WITHOUT_PREFIX"' in store.command("export", "--format", "json").stdout
    store.client().destroy("WITHOUT_PREFIX")


def test_binary_value_is_not_left_out(store: Store) -> None:
    put(store, {"mixed/text": "1", "mixed-object": {"text": "1", "blob": {"$base64": "AP8="}}})
    store.client().set_bytes("mixed/blob", b"\0\xff")
    for result in (
        store.run_variables("--prefix", "mixed/"),
        store.run_variables("--fields", "mixed-object"),
        store.command("export", "--prefix", "mixed/", "--format", "shell"),
    ):
        assert (result.exit_code, result.stdout) == (2, "")
        assert "blob is binary" in result.stderr


def test_run_reads_a_single_secret_once(store: Store) -> None:
    put(store, {"once": {"a": "1", "b": "2"}})
    token = store.client().create_token(["admin"], uses=1).token
    options = ("--field", "A=once#a", "--field", "B=once#b")
    assert store.run_variables(*options, token=token) == {"A": "1", "B": "2"}


def test_run_selects_fields(store: Store) -> None:
    put(store, {"fields/db#1": {"PGUSER": "ana", "pg-port": 5432}})
    assert store.run_variables("--field", "U=fields/db#1#PGUSER") == {"U": "ana"}
    assert store.run_variables("--fields", "fields/db#1") == {"PGUSER": "ana", "PG_PORT": "5432"}
    assert store.run_variables("--field", "U=fields/db#1#missing").exit_code == 1


# import and export


def test_import_writes_hundreds_of_secrets(store: Store) -> None:
    text = "".join(f"export NAME_{n}='{n}'\r\n" for n in range(300))
    assert (
        store.command("import", "-", "--prefix", "big", stdin=text.encode("utf-16")).exit_code == 0
    )
    assert len(list(store.client().list("big/"))) == 300
    assert store.client().get("big/NAME_299").value == "299"


def test_rejected_import_names_the_line_and_writes_nothing(store: Store) -> None:
    put(store, {"partial/TAKEN": "old"})
    token = store.token_for("importer", {"pattern": "partial/A", "verbs": ["write"]})
    huge = b"B=" + b"x" * (1 << 20)
    for line, options in (
        (b"B='unterminated", {}),
        (b"../B=1", {}),
        (b"TAKEN=new", {}),
        (huge, {}),
        (b"B=1", {"token": token}),
    ):
        arguments = ("import", "-", "--prefix", "partial/", "--no_overwrite")
        result = store.command(*arguments, stdin=b"A=1\n\n" + line, **options)
        assert result.exit_code != 0
        assert "line 3" in result.stderr
    assert folder(store, "partial/") == {"TAKEN": "old"}


def test_export_and_import_preserve_every_value(store: Store, tmp_path: Path) -> None:
    texts = {"A": '"$HOME" \\n', "a b/c": PRIVATE_KEY.decode(), "EMPTY": "", "./B": "it's"}
    put(store, {f"source/{name}": value for name, value in texts.items()})
    store.command("export", "--prefix", "source", "--out", tmp_path / ".env")
    store.command("import", tmp_path / ".env", "--prefix", "from-env")
    assert folder(store, "from-env/") == texts

    put(store, {"source/object": {"n": 2**70}, "source/CR": "a\r\nb"})
    store.client().set_bytes("source/bytes", b"\0\xff")
    assert store.command("export", "--prefix", "source").exit_code == 2
    store.command("export", "--prefix", "source", "--out", tmp_path / "all.json")
    store.command("import", tmp_path / "all.json", "--prefix", "from-json")
    assert folder(store, "from-json/") == folder(store, "source/")


@pytest.mark.parametrize("value", ['it\'s "on"', "D:\\dumps\\", "x${y}z"])
def test_export_names_the_key_that_needs_an_escape(store: Store, value: str) -> None:
    put(store, {"escapes/A": "plain", "escapes/B": value})
    result = store.command("export", "--prefix", "escapes")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "escapes/B" in result.stderr


def test_import_rejects_a_prefix_with_an_empty_segment(store: Store) -> None:
    assert store.command("import", "-", "--prefix", "/stray", stdin=b"A=1").exit_code == 2


@pytest.mark.skipif(shutil.which("sh") is None, reason="there is no POSIX shell")
def test_shell_export_can_be_sourced(store: Store) -> None:
    value = 'it\'s $(echo expanded) `echo too` \\\n"end"'
    put(store, {"shell/db-password": value})
    script = store.command("export", "--prefix", "shell", "--format", "shell").stdout
    shell = subprocess.run(
        ["sh"],
        input=script + 'printf %s "$DB_PASSWORD"',
        capture_output=True,
        text=True,
        check=True,
    )
    assert shell.stdout == value


def test_status_verifies_the_certificate_on_request(store: Store, tmp_path: Path) -> None:
    verified = store.command("status", "--json", "--cert", store.certificate)
    assert [json.loads(row)["ready"] for row in verified.stdout.splitlines()] == [True, True]
    assert store.command("status", "--pin", "ab" * 32).exit_code == 1
    assert store.command("status").exit_code == 0
