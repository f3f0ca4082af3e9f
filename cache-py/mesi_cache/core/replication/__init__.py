"""Backups of each home's keys, and the failover between members. Start at `controller.py`."""
