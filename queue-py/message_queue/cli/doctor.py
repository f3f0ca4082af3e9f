"""The `doctor` subcommand, which works on the data directory of a stopped node."""

import sys
from pathlib import Path

from message_queue.cli.program import main
from message_queue.vendor.nodekit.cli.commands import data_dir_option, doctor_options
lazy from message_queue.node.lifecycle.doctor import run


@main.command()
@data_dir_option(main)
@doctor_options
def doctor(data_dir: Path, prepare: str | None, accept_data_loss: bool) -> None:
    """Inspect a stopped node's data directory, and name the next step.

    --accept_data_loss salvages every readable message, and the replicas then merge their records.
    Lost acks make their messages return, and lost settings revert. A missing segment that returns
    afterward, or after a repair, is moved to log/quarantine/.

    Copy the directories of all replicas before a salvage. If the damage has destroyed every trace
    of a message on the up-to-date replicas, a replica that was down during the last election drops
    its intact copy, because it cannot distinguish that from a failed produce.

    If a single node loses its whole log during a join, it waits for the new node even after a
    salvage, because that node may have the messages. If both are lost, delete the directory to get
    a new cluster.

    No salvage is needed if the other replicas are running and intact: both others of three, or the
    other one of two. The node then repairs itself by copying what it lacks. It first copies a
    damaged segment's readable messages, so that file can move to log/quarantine/ after the node is
    ready. A running node restores the segment that it has open, and resumes as soon as another
    missing one is back.

    In two cases, a node salvages corrupt records by itself, although never a missing file. The
    first is that each message has only one copy. The second is that the node runs with
    --fsync=interval or --fsync=never, and its running peers have corrupt records too, as after a
    power failure. /readyz then warns until you run --accept_data_loss, which you can do on one node
    at a time.
    """
    sys.exit(run(data_dir, prepare=prepare, accept_data_loss=accept_data_loss))
