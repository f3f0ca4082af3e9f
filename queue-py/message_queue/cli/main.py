"""The `message-queue` command. Each imported module adds its subcommands."""

from message_queue.cli import backup, doctor, members, queues, receiving, sending, topics  # noqa: F401
from message_queue.cli.program import main

__all__ = ["main"]
