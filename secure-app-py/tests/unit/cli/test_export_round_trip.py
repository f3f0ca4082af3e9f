"""Whatever `export` writes, its readers return unchanged. The seeds are fixed."""

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random
from unittest import mock

import msgspec
import pytest
from click.testing import CliRunner
from dotenv import dotenv_values

from secure_store.cli.client import transfer
from secure_store.cli.client.folders import Secret, Selection
from secure_store.cli.client.secret_files import FileError, parse
from secure_store.cli.main import main
from secure_store.vendor.nodekit.system import process

SEEDS = range(200)
NAMES = ("A", "db/password", "/a//b", "a b", "#x", "export", "[x]", "{", "é", "a=b", "it's", "")
PIECES = (
    *"an '\"\\\\\r\n\t$#`=\0\x1a\x85\u2028\ufeff\u201c\U0001f511",
    *("C:", "${A}", "$A", "$(id)", " #", "\r\n", "\nB=", "encrypted:", "Zm9v" * 16, "plain"),
)


def random_text(random: Random) -> str:
    return "".join(random.choices(PIECES, k=random.randrange(5)))


def export_random_folders(
    path: Path, file_format: str, names: tuple[str, ...] = NAMES, extra: tuple[object, ...] = ()
) -> Iterator[Mapping[str, object]]:
    """Export a folder to `path` for each seed, and yield its secrets unless `export` refuses."""
    exported_count = 0
    for seed in SEEDS:
        random = Random(seed)
        folder = {
            name: random.choice((random_text(random), *extra[seed % 2 :: 2]))
            for name in random.sample(names, random.randint(1, 2))
        }
        secrets = [
            Secret(name, f"app/{name}", msgspec.Raw(msgspec.json.encode(value)))
            for name, value in folder.items()
        ]
        path.unlink(missing_ok=True)
        with (
            mock.patch.object(transfer, "run_or_exit", return_value=Selection({"": secrets}, {})),
            mock.patch.object(process, "program", "secure-store"),
            mock.patch("os.fsync"),
        ):
            arguments = ["export", "--format", file_format, "--out", str(path)]
            result = CliRunner().invoke(main, arguments, catch_exceptions=False)
        if result.exit_code == 0:
            exported_count += 1
            yield folder
        else:
            assert file_format != "json", result.stderr
            assert "app/" in result.stderr
            assert not path.exists()
    assert exported_count > len(SEEDS) / 3


def read_with_import(path: Path) -> dict[str, object]:
    return {entry.name: json.loads(bytes(entry.value)) for entry in parse(path.read_bytes())}


def test_env_format_is_read_back_by_import_and_python_dotenv(tmp_path: Path) -> None:
    for folder in export_random_folders(path := tmp_path / ".env", "env"):
        assert read_with_import(path) == folder
        assert dotenv_values(path) == folder


def test_json_format_is_read_back_by_import_and_a_json_parser(tmp_path: Path) -> None:
    others = (None, True, 2**70, 0.1, ["a", {"b": 1}], {"$base64": "AP8="})
    for folder in export_random_folders(path := tmp_path / "a.json", "json", extra=others):
        assert read_with_import(path) == folder
        assert json.loads(path.read_bytes()) == folder


def test_shell_format_is_never_misread_by_import(tmp_path: Path) -> None:
    imported_count = 0
    for folder in export_random_folders(path := tmp_path / "a.sh", "shell", ("A", "B")):
        try:
            imported = read_with_import(path)
        except FileError:  # Only a shell reads all of its quoting.
            continue
        imported_count += 1
        assert imported == folder
    assert imported_count > len(SEEDS) / 4


@pytest.mark.skipif(shutil.which("sh") is None, reason="there is no POSIX shell")
@pytest.mark.parametrize("file_format", ["env", "shell"])
def test_text_formats_are_read_back_by_a_shell(tmp_path: Path, file_format: str) -> None:
    script, expected = b"", []
    for folder in export_random_folders(path := tmp_path / "a", file_format, ("A", "B")):
        script += path.read_bytes() + b'printf "%s\\0" "$A" "$B"; unset A B\n'
        expected += (folder.get("A", ""), folder.get("B", ""))
    shell = subprocess.run(["sh"], input=script, capture_output=True, check=True, cwd=tmp_path)
    assert shell.stdout.decode().split("\0")[:-1] == expected
