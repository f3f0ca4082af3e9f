"""The removal of the values that release 0.4.0 stored in cached responses.

The table can take gigabytes, so the writer thread rewrites it in small steps while the node serves
requests. A row in `meta` records that the pass has finished. An interrupted pass starts again.
"""

import logging

from secure_store.core.keyspace.idempotency import strip_value
from secure_store.core.keyspace.kv import CorruptDataError
from secure_store.storage.database.database import Database

log = logging.getLogger(__name__)

STEP_ROWS = 256
STEP_BYTES = 2 << 20
_FINISHED_ROW = "responses_stripped"


class ResponseCleanup:
    """One pass over the cached responses.

    Attributes:
        is_finished: Whether no readable response contains a value.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._last_name = ""  # The rows up to this name are done.
        self.is_finished = database.get_meta(_FINISHED_ROW) is not None or not self._next_names()

    def run_step(self) -> None:
        """Rewrite the next rows in one transaction. If that fails, the next call repeats them."""
        database, names = self._database, self._next_names()
        last_name, size = self._last_name, 0
        with database.transaction(fsync=False):
            for last_name in names:
                size += self._strip_row(last_name)
                if size >= STEP_BYTES:
                    break
            if not names:
                database.put_meta(_FINISHED_ROW, b"1")
        self._last_name, self.is_finished = last_name, not names
        if size:
            database.checkpoint()
        if self.is_finished:
            log.info("the cached responses contain no values of an earlier release")

    def _next_names(self) -> list[str]:
        sql = "SELECT name FROM remembered WHERE name > ? ORDER BY name LIMIT ?"
        return [name for (name,) in self._database.db.execute(sql, (self._last_name, STEP_ROWS))]

    def _strip_row(self, name: str) -> int:
        """Rewrite a response if it contains a value. Return its former size, or else 0."""
        try:
            response = self._database.cached_response(bytes.fromhex(name))
        except (CorruptDataError, ValueError, TypeError) as e:  # The name may be damaged too.
            # The background scan decides how to repair the row.
            log.warning("skipping a damaged cached response: %s", e)
            return 0
        if response is None or strip_value(response.body) == response.body:
            return 0
        self._database.put_cached_responses({name: response})
        return len(response.body)
