"""Narrated demonstrations for the guided tour. Run `python -m testkit.lessons` to list them.

Each lesson runs the real code, either a core or a temporary cluster, and prints what it observes.
"""
