"""Helpers shared by the cache's tests: fakes, simulators and the model checker."""
