"""The `doctor` command."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from mesi_cache.vendor.nodekit.cli import commands


def add_to(group: commands.Program) -> None:
    """Add `doctor` to the command group."""

    @group.command("doctor", short_help="Inspect, prepare or salvage a data directory.")
    @commands.data_dir_option(group)
    @click.option(
        "--store",
        envvar=group.cluster.variable("store"),
        show_envvar=True,
        help="The node's --store, if its SQLite file has moved since the last start.",
    )
    @commands.doctor_options
    def _doctor(
        data_dir: Path, store: str | None, prepare: str | None, accept_data_loss: bool
    ) -> None:
        """Inspect the data directory of a stopped node. Exit with 0 if it is intact.

        Without --prepare or --accept_data_loss, the command changes nothing.
        """
        # The other subcommands should not wait for the storage modules to load.
        from mesi_cache.storage.integrity.examination import examine, salvage_directory
        from mesi_cache.vendor.nodekit.lifecycle.doctor import run_doctor

        sys.exit(
            run_doctor(
                data_dir,
                group.cluster.package,
                examine=lambda: examine(data_dir, store),
                salvage=lambda: salvage_directory(data_dir, store),
                prepare=prepare,
                accept_data_loss=accept_data_loss,
            )
        )
