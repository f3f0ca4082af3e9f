"""Entry point for `python -m lock_manager`, equivalent to the `lock-manager` command."""

from lock_manager.cli.main import main

if __name__ == "__main__":
    main()
