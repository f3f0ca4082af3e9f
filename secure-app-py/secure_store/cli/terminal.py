"""What the commands share: how they read their arguments and speak to the terminal."""

from __future__ import annotations

import argparse
import difflib
import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from secure_store.config import ConfigError, valid_name
from secure_store.storage.keyring import Keyring, open_keyring
from secure_store.vendor.nodekit.config.settings import squashed
from secure_store.vendor.nodekit.system import process

T = TypeVar("T")
TOKEN_VARIABLE = "SECURE_STORE_TOKEN"  # noqa: S105 - the variable's name
_FLAG = re.compile(r"[-\u2010-\u2015\u2212]{1,2}([A-Za-z][\w-]+)(=.*)?", re.DOTALL)


class Parser(argparse.ArgumentParser):
    """argparse with one-line errors, no abbreviations, and examples below the help. Flags are
    spelled as freely as a node's."""

    def __init__(self, **settings: Any) -> None:
        examples = settings.pop("examples", ())
        if examples:
            lines = "\n".join(f"  {each}" for each in examples)
            settings["epilog"] = "examples:\n" + lines.replace("main.py", process.program)
        settings.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(**settings, allow_abbrev=False)

    @cached_property
    def _flags(self) -> dict[str, str]:
        """(The usage is the one public place that has those of argument groups too.)"""
        names = ["--help", *re.findall(r"--[\w-]+", self.format_usage())]
        return {squashed(name): name for name in names}

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        words = list(args or ())
        end = words.index("--") if "--" in words else len(words)
        words[:end] = map(self._spelled, words[:end])
        found, unknown = super().parse_known_args(words, namespace)
        if unknown and (flag := _FLAG.fullmatch(unknown[0])):
            near = difflib.get_close_matches(squashed(flag[1]), self._flags, n=1)
            hint = f" (did you mean {self._flags[near[0]]}?)" if near else ""
            self.error(f"unrecognized arguments: {' '.join(unknown)}{hint}")
        return found, unknown

    def _spelled(self, word: str) -> str:
        flag = _FLAG.fullmatch(word)
        if flag is None or squashed(flag[1]) not in self._flags:
            return word
        return self._flags[squashed(flag[1])] + (flag[2] or "")

    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def given_path(given: str | Path) -> Path:
    """`~` is the home directory, also where no shell has replaced it (`--out=~/a`)."""
    return Path(os.path.expanduser(given))


def say(text: str) -> None:
    print(text)  # noqa: T201 - a command's output


def warn(text: str) -> None:
    print(text, file=sys.stderr)  # noqa: T201 - a command's output


class Failed(Exception):
    """A command that was rightly given has not been done: one line on stderr, exit code 1."""

    def __init__(self, why: object, how: str = "failed") -> None:
        super().__init__(f"{process.program}: {how}: {why}")


def add_node(p: argparse.ArgumentParser) -> None:
    """The flags that say which node's files are meant."""
    p.add_argument("--id", help="the node's name")
    p.add_argument("--data_dir", help="its data directory (default data/<id>)")
    p.add_argument("--master_key_file", help="its master key (default <data_dir>/master.key)")


def data_dir_of(args: argparse.Namespace) -> Path:
    if args.data_dir is not None:
        return given_path(args.data_dir)
    if args.id is None:
        raise ConfigError("--id or --data_dir is needed")
    return Path("data") / valid_name(args.id, "--id")


def steady(data_dir: Path, work: Callable[[], T], is_bad: Callable[[T], bool]) -> T:
    """`work()`, once more if it went badly and the node has changed its keys meanwhile."""
    path = data_dir / "keyring.json"
    for _ in range(3):
        before = path.read_bytes()
        result = work()
        if not is_bad(result) or path.read_bytes() == before:
            break
    return result


def node_files(args: argparse.Namespace) -> tuple[Path, Keyring]:
    """The data directory that is meant, and its keys (nothing is written)."""
    data_dir = data_dir_of(args)
    keyring_path = data_dir / "keyring.json"
    if not keyring_path.exists():
        raise ConfigError(f"{data_dir} is not a node's data directory (no keyring.json)")
    master_path = given_path(args.master_key_file or data_dir / "master.key")
    return data_dir, open_keyring(keyring_path, master_path, finish=False)
