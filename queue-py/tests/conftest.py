"""Fail early if testkit is missing, as it is when this directory is copied on its own."""

from importlib.util import find_spec

if find_spec("testkit") is None:
    # Any other exception would be printed with a traceback.
    raise SystemExit(
        "These tests need testkit/ and testkit/requirements.txt, so run them in a clone of the "
        "whole repository."
    )
