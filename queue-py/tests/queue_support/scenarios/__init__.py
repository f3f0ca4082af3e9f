"""The cluster and the step interpreter that replay the files in ``tests/scenarios``."""
