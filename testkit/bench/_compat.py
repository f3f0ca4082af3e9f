"""The command lines of the services' `bench/` scripts, translated for the harness."""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from typing import Final

from testkit.bench.__main__ import main

# These flags selected measurements and contenders that the harness does not have.
OBSOLETE_OPTIONS: Final = ("--parts", "--kills", "--peer_kills", "--held", "--nodes", "--tree")
OBSOLETE_SWITCHES: Final = ("--deep", "--http")
CURRENT_PEERS: Final = frozenset({"etcd", "rabbitmq", "none", ""})


def translate_arguments(prefix: str, argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the harness's arguments for a script's, and the arguments that have no effect.

    `--dir` is applied here, because the harness uses the default temporary directory.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in OBSOLETE_OPTIONS:
        parser.add_argument(option, nargs="?", const=True)
    for switch in (*OBSOLETE_SWITCHES, "--quick"):
        parser.add_argument(switch, action="store_true")
    for option in ("--peers", "--runs", "--dir"):
        parser.add_argument(option)
    end = argv.index("--") if "--" in argv else len(argv)  # Flags for the nodes follow.
    options, remaining = parser.parse_known_args(argv[:end])

    arguments = [prefix]
    ignored = [flag for flag in (*OBSOLETE_OPTIONS, *OBSOLETE_SWITCHES) if vars(options)[flag[2:]]]
    if options.quick:
        arguments += ["--seconds=0.5", "--rounds=1"]
    if options.runs:
        arguments.append(f"--rounds={options.runs}")
    if options.peers in ("", "none"):
        arguments.append("--no_peers")
    elif options.peers:
        ignored += [peer for peer in options.peers.split(",") if peer not in CURRENT_PEERS]
    if options.dir:
        tempfile.tempdir = options.dir
    return [*arguments, *remaining], [*ignored, *argv[end + 1 :]]


def run_script(prefix: str) -> None:
    """Run the workloads whose names start with `prefix`, with the flags in `sys.argv`."""
    arguments, ignored = translate_arguments(prefix, sys.argv[1:])
    if ignored:
        print(
            f"These arguments have no effect: {' '.join(ignored)}. "
            "To select workloads, see: python -m testkit.bench --help",
            file=sys.stderr,
        )
    main(arguments)
