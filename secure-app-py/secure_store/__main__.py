"""`python -m secure_store`: the same as the command `secure-store`."""

from secure_store.cli.main import main

if __name__ == "__main__":
    main()
