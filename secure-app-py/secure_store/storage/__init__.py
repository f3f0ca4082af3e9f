"""Durable storage: the encrypted SQLite database, the keyring, the audit log and backups."""
