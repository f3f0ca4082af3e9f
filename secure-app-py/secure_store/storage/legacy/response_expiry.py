"""The search for legacy responses, which `core/keyspace/idempotency.py` defines.

The result is not stored, because an earlier release that opens the database would not update it.
"""

import sys

from secure_store.storage.database.damage import DATABASE_ERRORS
from secure_store.storage.database.database import Database

MAX_CHECKED_ROWS = 1024  # Each row has to be decrypted, and the event loop waits meanwhile.


def find_legacy_expiry_ms(database: Database) -> int:
    """Return a time by which all stored legacy responses have expired, or 0 if there are none.

    Only the responses that expire last are checked. All others count as legacy responses, so the
    result is too late for a large table. Damaged rows count as legacy responses that never expire.
    """
    sql = "SELECT name, expires_ms FROM remembered ORDER BY expires_ms DESC LIMIT ?"
    try:
        rows = database.db.execute(sql, (MAX_CHECKED_ROWS + 1,)).fetchall()
        for count, (name, expires_ms) in enumerate(rows):
            response = database.cached_response(bytes.fromhex(name))
            is_current = response is not None and (response.action or response.number)
            if not is_current or count == MAX_CHECKED_ROWS:
                return int(expires_ms)
    except (*DATABASE_ERRORS, ValueError, TypeError):  # The name may be damaged too.
        return sys.maxsize  # The background scan decides how to repair the row.
    return 0
