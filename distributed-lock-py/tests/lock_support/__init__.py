"""Helpers shared by the lock manager's tests: cluster launchers, simulations and models."""
