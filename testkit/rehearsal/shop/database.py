"""The shop's SQLite database, which holds the results of its background work."""

import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

FILE = Path("shop.db")


class Job(NamedTuple):
    """One run of the scheduled job. It is accepted unless a higher token was stored before it."""

    pid: int
    token: int
    start_s: float
    end_s: float
    is_accepted: bool


def _execute(statement: str, *arguments: object, file: Path = FILE) -> list[Any]:
    with closing(sqlite3.connect(file, timeout=60)) as connection, connection:
        return connection.execute(statement, arguments).fetchall()


def create(file: Path) -> None:
    """Create the tables."""
    _execute("CREATE TABLE deliveries (number PRIMARY KEY)", file=file)
    _execute("CREATE TABLE terms (token)", file=file)
    _execute("CREATE TABLE jobs (pid, token, start_s, end_s, is_accepted)", file=file)


def record_delivery(number: int) -> None:
    """Store that an order or a mail was processed. Repeating this has no effect."""
    _execute("INSERT OR IGNORE INTO deliveries VALUES (?)", number)


def raise_fence(token: int) -> None:
    """Reject the jobs of all schedulers with a lower token from now on."""
    _execute("INSERT INTO terms VALUES (?)", token)


def record_job(token: int, start_s: float) -> None:
    """Store a job that has just ended, and reject its result if its fencing token is outdated."""
    statement = "INSERT INTO jobs SELECT ?1, ?2, ?3, ?4, ?2 >= max(token) FROM terms"
    _execute(statement, os.getpid(), token, start_s, time.monotonic())


def read_deliveries(file: Path) -> set[int]:
    """Return the numbers of all processed orders and mails."""
    return {number for (number,) in _execute("SELECT number FROM deliveries", file=file)}


def read_jobs(file: Path) -> list[Job]:
    """Return all jobs, in the order in which they were stored."""
    return [Job(*row) for row in _execute("SELECT * FROM jobs ORDER BY rowid", file=file)]
