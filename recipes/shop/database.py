"""The shop's own database. SQLite stands in for a server, which can be unavailable too."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

FILE = Path(os.environ.get("SHOP_DATABASE", "shop.db")).absolute()
SCHEMA = """
CREATE TABLE IF NOT EXISTS products (name TEXT PRIMARY KEY, price INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS shipments (order_id TEXT PRIMARY KEY, tracking TEXT NOT NULL);
INSERT OR IGNORE INTO products VALUES ('coffee', 45), ('tea', 30), ('cocoa', 55);
"""

Unavailable = sqlite3.OperationalError


def create() -> None:
    """Create the tables and the products, unless they exist."""
    FILE.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(FILE)) as connection:
        connection.executescript(SCHEMA)


def find_price(product: str) -> int | None:
    """Return the price of a product, or None if the shop does not sell it."""
    row = _execute("SELECT price FROM products WHERE name = ?", product)
    return row[0] if row else None


def find_tracking(order_id: str) -> str | None:
    """Return the tracking number of an order, or None if the order has not been shipped."""
    row = _execute("SELECT tracking FROM shipments WHERE order_id = ?", order_id)
    return row[0] if row else None


def add_shipment(order_id: str, tracking: str) -> None:
    """Record a shipment. The primary key rejects a second one, even after a lost lock."""
    _execute("INSERT INTO shipments VALUES (?, ?)", order_id, tracking)


def _execute(statement: str, *parameters: str) -> Any:
    with closing(sqlite3.connect(f"{FILE.as_uri()}?mode=rw", uri=True)) as connection, connection:
        return connection.execute(statement, parameters).fetchone()
