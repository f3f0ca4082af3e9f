"""The node's SQLite file: its schema, its rows and their checksums.

Read the modules in this order:

    sqlite_schema.py   The tables.
    sqlite_file.py     The transactions, which block.
    file_store.py      Runs those transactions in worker threads.
    row_checksums.py   Detects a corrupt row.
    fingerprints.py    Keeps the checksum that each row must have now.
    current_rows.py    Uses the fingerprints to detect an outdated or lost row.
    database_check.py  Verifies the file at a start.
    intact_rows.py     Reads what is left of a damaged file.
    free_space.py      Measures and reclaims disk space.
    migrations.py      Converts the databases of earlier releases.
"""
