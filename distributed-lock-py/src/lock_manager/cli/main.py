"""The entry point of the `lock-manager` command, with all its subcommands."""

from lock_manager.cli import backups, cluster, doctor, holders, jobs
from lock_manager.cli.members import LockMembers
from lock_manager.cli.program import main
from lock_manager.vendor.nodekit.cli.members import group as members

__all__ = ["main"]

for subcommand in (
    jobs.run,
    jobs.elect,
    holders.leader,
    holders.locks,
    holders.release,
    cluster.transfer,
    cluster.recover,
    doctor.doctor,
    backups.backup,
    backups.restore,
    backups.raise_tokens,
):
    main.add_command(subcommand)
members.add_to(main, LockMembers)
