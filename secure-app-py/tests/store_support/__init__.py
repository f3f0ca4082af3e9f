"""Helpers shared by the tests of the secure store."""
