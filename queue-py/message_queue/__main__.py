"""`python -m message_queue`: the same as the command `message-queue`."""

from message_queue.cli.main import main

if __name__ == "__main__":
    main()
