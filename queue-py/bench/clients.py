"""Run `python -m testkit.bench queue-produce` from any directory."""

import import_paths  # noqa: F401

from testkit.bench._compat import run_script

if __name__ == "__main__":
    run_script("queue-produce")
