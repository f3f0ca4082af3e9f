"""Durable storage: the segmented log, its index, snapshots, recovery and compaction."""
