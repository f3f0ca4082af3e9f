"""Entry point for `python -m mesi_cache`, which is equivalent to the `mesi-cache` command."""

from mesi_cache.cli.main import main

if __name__ == "__main__":
    main()
