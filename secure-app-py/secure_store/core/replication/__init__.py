"""The replication modules."""
