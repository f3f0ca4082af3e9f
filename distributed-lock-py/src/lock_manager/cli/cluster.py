"""The subcommands that choose a leader and recover from a lost majority."""

import click

from lock_manager.cli.members import LockMembers
from lock_manager.cli.program import Connection, check_utf8, connection_options, min_token_option
from lock_manager.vendor.nodekit.cli import commands
from lock_manager.vendor.nodekit.config.command_line import StrictCommand
lazy from lock_manager.vendor.nodekit.cli import terminal


@click.command(
    cls=StrictCommand, short_help="Transfer the leadership of the cluster to another node."
)
@connection_options
@click.argument("target", metavar="[ID]", required=False, callback=check_utf8)
def transfer(connection: Connection, target: str | None) -> None:
    """Make the node ID the cluster's leader. The default is the most up-to-date follower.

    On slow disks, a transfer takes several seconds. A leader that is stopping transfers leadership
    by itself, but waits for only 1.5 s. The other nodes then hold an ordinary election.
    """
    leader_id = target
    members = commands.run_or_exit(LockMembers(connection.urls, connection.token).fetch()).members
    if not any(each.id == target and each.details["role"] == "leader" for each in members):
        body = {"target": target}
        leader_id = connection.request("POST", "/admin/transfer", body=body)["leader_id"]
    terminal.echo(f"{terminal.escape(str(leader_id))} is the leader")


@click.command(
    cls=StrictCommand, short_help="Recover from the permanent loss of a majority of the nodes."
)
@connection_options
@click.argument("lost", metavar="LOST_ID...", nargs=-1, required=True)
@min_token_option
@click.confirmation_option(
    "--yes",
    prompt="Will these nodes never come back with their disks?",
    help="Do not prompt for confirmation.",
)
def recover(connection: Connection, lost: tuple[str, ...], min_fencing_token: int | None) -> None:
    """Drop permanently lost nodes, and make the node at --url the leader of the others.

    Choose the surviving node with the highest last_index in /status. Recent grants may be lost, so
    the fencing tokens are raised above all that were issued before.

    If a dropped node came back with its disk, there would be two clusters.
    """
    if len(connection.urls) > 1:
        raise click.UsageError("--url must name exactly one node, the most up-to-date survivor.")
    body = {"lost": lost, "min_fencing_token": min_fencing_token}
    result = connection.request("POST", "/admin/recover", body=body, wait_s=60.0)
    terminal.echo(
        f"recovered with {terminal.escape(', '.join(result['members']))}; "
        f"fencing tokens continue at {result['min_fencing_token']}"
    )
