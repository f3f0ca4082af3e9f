"""Entry point for `python -m message_queue`, which is equivalent to the `message-queue` command."""

from message_queue.cli.main import main

if __name__ == "__main__":
    main()
