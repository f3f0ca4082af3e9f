"""The checks of what users and operators see. Each raises `AssertionError` for a violation."""
