"""The `doctor` command."""

import sys
from pathlib import Path

import click

from mesi_cache.vendor.nodekit.cli import commands
lazy from mesi_cache.storage.integrity.examination import examine, salvage_directory
lazy from mesi_cache.vendor.nodekit.lifecycle.doctor import run_doctor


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

        With backups, a node is repaired without a salvage once it reaches every member that has
        keys. Its outdated values move to outdated/, which is as large as the old database. A
        running node with damaged rows keeps serving its other rows. If its files are deleted or
        replaced, it exits with status 1, and is repaired at its next start. An embedded node raises
        CacheUnavailable instead, also if its whole directory is moved, and restarts with whatever
        is left at the original path.

        Without backups, a node with a damaged directory exits with status 2, or raises ConfigError
        if it is embedded. A node with an empty or outdated directory waits if its store is SQLite.
        With Redis, an HTTP origin or an embedded node, it continues empty, and /readyz warns until
        you accept the loss. With --store=memory, it continues empty unless the only members with
        data use SQLite.

        The file of --store=sqlite:PATH belongs to the directory. A wrong path therefore counts as
        damage, and so does an empty directory beside a file that has keys. A node that waits in an
        empty directory creates new files there, so move them away before you put the original ones
        back.

        If the directories are emptied in turn, each after the previous node is ready, no value is
        lost. If all are emptied before any node begins to copy keys, the cache starts empty, unless
        a member had joined. Otherwise, all nodes wait. To keep the keys of the intact members,
        accept the loss on the emptied ones, which works only if none of those had joined.
        """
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
