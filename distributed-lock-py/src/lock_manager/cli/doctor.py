"""The subcommand that inspects, prepares and salvages a data directory."""

import sys
from pathlib import Path

import click

from lock_manager.cli.program import main
from lock_manager.vendor.nodekit.cli import commands
from lock_manager.vendor.nodekit.config.command_line import StrictCommand
lazy from lock_manager.node.token_floor import choose_token_floor
lazy from lock_manager.storage import StoreError, directory
lazy from lock_manager.storage.identity import SERVICE
lazy from lock_manager.storage.integrity.inspection import REMOVED_REMEDY, inspect_store
lazy from lock_manager.storage.integrity.salvage import apply_salvage, plan_salvage
lazy from lock_manager.storage.loading import startup_errors
lazy from lock_manager.vendor.nodekit.config.settings import ConfigError
lazy from lock_manager.vendor.nodekit.lifecycle.doctor import Findings, run_doctor
lazy from lock_manager.vendor.nodekit.lifecycle.facts import Condition

_NOTHING_LEFT = (
    "No usable log is left. Put the files back, or start the node beside an intact majority. "
    "Otherwise, follow the advice of an intact node, or restore a backup."
)


@click.command(cls=StrictCommand, short_help="Inspect the data directory of a stopped node.")
@commands.data_dir_option(main)
@commands.doctor_options
def doctor(data_dir: Path, prepare: str | None, accept_data_loss: bool) -> None:
    """Inspect the data directory of a stopped node. Exit with 0 if its data is intact.

    --accept_data_loss salvages a damaged directory, which needs the snapshot and the membership. It
    keeps the log up to the first damaged entry, and the longest log among all members wins. A
    single node also keeps the later entries, whose holds may get other tokens. The cluster then
    raises the fencing tokens.

    A damaged or empty node needs no salvage while a leader has a majority without it. The leader
    repairs one node at a time. A running node that finds damage needs no peer, because it rewrites
    its store from memory. /readyz then warns until the next restart.

    A repair needs free space of twice the size of the leader's last snapshot, which the leader's
    log shows. If the disk is full, move damaged-N/ to another disk. If that is not enough, release
    locks and restart the node.

    A node that needs a repair and has a new address waits until you remove it and add it again.
    """
    try:
        exit_code = run_doctor(
            data_dir,
            SERVICE,
            examine=lambda: _examine(data_dir),
            salvage=lambda: _salvage(data_dir),
            prepare=prepare,
            accept_data_loss=accept_data_loss,
        )
    except StoreError as error:
        commands.fail(str(error), 2)
    sys.exit(exit_code)


def _examine(path: Path) -> Findings:
    if directory.has_staged_store(path):
        raise ConfigError(f"{path} has a store that is being moved into place: start the node once")
    inspection, member, *_, is_removed = inspect_store(path, reads_copy=True)
    if is_removed:
        return Findings(inspection, member, next_step=f"{REMOVED_REMEDY}.")
    if inspection.condition is not Condition.DAMAGED:
        return Findings(inspection, member)
    if (salvage := plan_salvage(path)) is None:
        return Findings(inspection, member, next_step=_NOTHING_LEFT)
    loss = (
        f"keeps the log up to entry {salvage.last_index}. Known lost entries: "
        f"{salvage.lost_entries}. Later entries may be missing too."
    )
    return Findings(inspection, salvage.identity.owner.node_id, loss)


def _salvage(path: Path) -> str:
    if (salvage := plan_salvage(path)) is None:
        raise ConfigError(_NOTHING_LEFT)
    token_floor = choose_token_floor(0, None)
    with startup_errors(path):
        old_files = apply_salvage(path, salvage, token_floor)
    return (
        f"The old files are in {old_files}. Start all nodes. Fencing tokens continue above "
        f"{token_floor}. Check the holders of the locks."
    )
