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

        Without --prepare or --accept_data_loss, the command changes nothing. Pass --store if the
        SQLite file has moved or the directory is lost. A single node has no cluster ID.

        --accept_data_loss keeps every row and log record that matches its checksum. If the log is
        damaged or the database is an older copy, keys can have older values. Among several salvaged
        nodes, the one that has lost the least keeps their shared keys. An empty file named
        accept-data-loss in the directory has the same effect at the node's next start.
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
