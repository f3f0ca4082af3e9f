"""Run the `secure-store` command as `python -m secure_store`."""

from secure_store.cli.main import main

if __name__ == "__main__":
    main()
