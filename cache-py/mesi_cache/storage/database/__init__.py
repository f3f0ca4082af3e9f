"""The node's SQLite file: its schema, its rows and their checksums."""
