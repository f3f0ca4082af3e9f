"""Helpers shared by the tests of the message queue."""
