"""The script `main.py`, in the test's own process."""

import sys
from collections.abc import Sequence
from unittest import mock

from secure_store.vendor.nodekit.system import process, remedies


def main(arguments: Sequence[str]) -> int:
    """Run the script, and return its exit code."""
    with (
        mock.patch.object(sys, "argv", ["main.py", *arguments]),
        mock.patch.object(remedies, "launcher", ()),
        mock.patch("gc.freeze"),  # The garbage of earlier tests must remain collectable.
    ):
        try:
            return process.run_script("secure_store")
        except SystemExit as e:
            return int(e.code or 0)
