"""Print the subcommands and flags that a service's help lists, as a JSON array.

Usage: `python released_flags.py MAIN_FILE PACKAGE`. This works with every release, because it reads
only the output of `--help`. An item is a command line without values, such as `main.py --id`.
"""

import contextlib
import io
import json
import re
import runpy
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

FLAG = re.compile(r"(?<![\w-])--?[A-Za-z][\w-]*")
# The start of an option's entry, up to its description, or a node's alias for a flag.
OPTION = re.compile(r"^  (-\S+(?: \S+)*)|Also\s+spelled\s+(--\w+)", re.MULTILINE)
CLICK_COMMANDS = re.compile(r"^Commands:\n((?:  .*\n)+)", re.MULTILINE)
ARGPARSE_COMMANDS = re.compile(r"^positional arguments:\n  \{(.+)\}\n    \w", re.MULTILINE)
# The help of a store node names the commands that main.py also accepts.
MAIN_FILE_COMMANDS = re.compile(r"main\.py\s+(\w+(?:\|\w+)+)")


def read_help(run: Callable[[], object], command: list[str]) -> str:
    """Run a program in this process, which saves its imports, and return a command's help."""
    sys.argv[1:] = [*command, "--help"]
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", newline="\n")
    with contextlib.redirect_stdout(output):
        try:
            run()
        except SystemExit as exc:
            if exc.code:
                raise
    output.seek(0)
    return output.read()


def list_command_lines(run: Callable[[], object], command: list[str]) -> Iterator[str]:
    """Yield a command with each of its flags, and do the same for its subcommands."""
    text = read_help(run, command)
    yield " ".join(command)
    for entry, alias in OPTION.findall(text):
        for flag in FLAG.findall(entry or alias):
            if flag not in ("-h", "--help"):  # A node accepts these without listing them.
                yield " ".join([*command, flag])
    subcommands = []
    if match := CLICK_COMMANDS.search(text):
        subcommands = re.findall(r"^  (\S+)", match[1], re.MULTILINE)
    elif match := ARGPARSE_COMMANDS.search(text):
        subcommands = match[1].split(",")
    elif not command and (match := MAIN_FILE_COMMANDS.search(text)):
        subcommands = match[1].split("|")
    for name in subcommands:
        yield from list_command_lines(run, [*command, name])


def main(main_file: str, package: str) -> None:
    source_dir = Path(main_file).parent
    sys.path[0] = str(source_dir)
    programs = {"main.py": partial(runpy.run_path, main_file, run_name="__main__")}
    if (source_dir / package / "__main__.py").exists():
        programs[package] = partial(runpy.run_module, package, run_name="__main__")
    lines = [
        f"{name} {line}".strip()
        for name, run in programs.items()
        for line in list_command_lines(run, [])
    ]
    print(json.dumps(lines))


if __name__ == "__main__":
    main(*sys.argv[1:])
