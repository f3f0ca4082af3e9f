"""`python -m testkit.bench wide`: how the cost of every public operation grows.

The table is in `services`, and `table` defines its rows. `cli` explains the output.
"""
