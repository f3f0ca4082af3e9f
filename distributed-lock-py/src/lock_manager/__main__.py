"""`python -m lock_manager`: the same as the command `lock-manager`."""

from lock_manager.cli.main import main

if __name__ == "__main__":
    main()
