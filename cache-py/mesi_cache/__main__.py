"""`python -m mesi_cache`: the same as the command `mesi-cache`."""

from mesi_cache.cli.main import main

if __name__ == "__main__":
    main()
