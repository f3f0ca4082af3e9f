"""Print the modules that a service's clients and commands load, as one JSON line for each.

    python loaded_modules.py PACKAGE MAIN_FILE CLIENT_MODULES SKIPPED_COMMANDS

The last two arguments are JSON lists. Each command runs in a forked process, so that its imports
do not count for the next one. It gets placeholders as arguments, and ends as soon as it tries to
use the network or start a process.
"""

import contextlib
import json
import os
import runpy
import sys
import traceback
from importlib import import_module
from pathlib import Path

import click

PLACEHOLDER = "x"
FINAL_EVENTS = {"socket.bind", "socket.connect", "subprocess.Popen", "os.exec", "os.posix_spawn"}


def report(name):
    print(json.dumps([name, list(sys.modules)]), file=sys.__stdout__, flush=True)


def run_command(command_path, command):
    """Show a command's help with `python -m`, and run the command with `main.py`."""

    def finish():
        report(" ".join(command_path))
        os._exit(0)

    sys.addaudithook(lambda event, _: finish() if event in FINAL_EVENTS else None)
    sys.stdout = sys.stderr
    sys.argv[1:] = [*command_path, "--help"]
    with contextlib.suppress(SystemExit):
        runpy.run_module(package, run_name="__main__")
    sys.argv[1:] = command_path
    for parameter in command.params:
        if isinstance(parameter, click.Argument):
            sys.argv.append(PLACEHOLDER)
        elif parameter.required:
            sys.argv += [parameter.opts[0], PLACEHOLDER]
    with contextlib.suppress(SystemExit):
        runpy.run_path(main_file, run_name="__main__")
    finish()


def run_subcommands(command_path, group):
    """Run each command below a group in a child process. Exit if one of them crashes."""
    for name, entry in group.commands.items():
        subcommand_path = [*command_path, name]
        if " ".join(subcommand_path) in skipped_commands:
            continue
        if os.fork() == 0:
            try:
                # The store imports some commands only when their context is created.
                command = entry.make_context(name, [], resilient_parsing=True).command
                if isinstance(command, click.Group):
                    run_subcommands(subcommand_path, command)
                    os._exit(0)
                run_command(subcommand_path, command)
            except Exception:  # noqa: BLE001 - the child must not continue its parent's loop
                traceback.print_exc()
            finally:
                os._exit(1)
        if os.wait()[1]:
            sys.exit(f"{subcommand_path} has crashed")


if __name__ == "__main__":
    package, main_file = sys.argv[1:3]
    client_modules, skipped_commands = map(json.loads, sys.argv[3:])
    for module_name in client_modules:
        module = import_module(module_name)
        for public_name in {*getattr(module, "__all__", ())} - {"CacheNode"}:
            getattr(module, public_name)
        report(module_name)
    program = import_module(f"{package}.cli.main").main
    with contextlib.redirect_stdout(sys.stderr):
        program(["--help"], standalone_mode=False)
    report("--help")
    if hasattr(os, "fork"):
        Path(PLACEHOLDER).write_text("{}")
        run_subcommands([], program)
