"""One module for each system, which starts its servers and defines the operations on them.

The peers' clients are imported on first use, so that the harness also runs without them.
"""
