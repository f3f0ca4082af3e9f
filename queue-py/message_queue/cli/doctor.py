"""The `doctor` subcommand, which works on the data directory of a stopped node."""

from __future__ import annotations

import sys
from pathlib import Path

from message_queue.cli.program import main
from message_queue.vendor.nodekit.cli.commands import data_dir_option, doctor_options


@main.command()
@data_dir_option(main)
@doctor_options
def doctor(data_dir: Path, prepare: str | None, accept_data_loss: bool) -> None:
    """Inspect a stopped node's data directory, and name the next step."""
    # The other subcommands start faster without the node's modules.
    from message_queue.node.lifecycle.doctor import run

    sys.exit(run(data_dir, prepare=prepare, accept_data_loss=accept_data_loss))
