"""The data directory's lock and its small files."""
