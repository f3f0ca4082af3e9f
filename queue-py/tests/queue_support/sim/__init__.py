"""Simulated clusters, workloads and checkers for the tests in ``tests/sim``."""
