"""The connections of psycopg, psycopg2 and asyncpg, as all rooms see them: below any tracer."""

from __future__ import annotations

import sys
from typing import Any


def unwrap(traced: Any) -> Any:
    """Returns the connection, class or function behind a tracer's proxy, which would record the token."""
    while hasattr(traced, "__wrapped__"):
        traced = traced.__wrapped__
    return traced


def tuple_cursor(connection: Any) -> Any:
    """A plain cursor of psycopg or psycopg2. The application's may return other rows, or log the token."""
    connection = unwrap(connection)
    psycopg, psycopg2 = sys.modules.get("psycopg"), sys.modules.get("psycopg2.extensions")
    if psycopg and isinstance(connection, (psycopg.Connection, psycopg.AsyncConnection)):
        kind = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        return unwrap(kind)(connection, row_factory=psycopg.rows.tuple_row)
    if psycopg2 and isinstance(connection, psycopg2.connection):
        return psycopg2.cursor(connection)
    return connection.cursor()


def is_in_transaction(connection: Any) -> bool:
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return not connection.is_closed() and bool(connection.is_in_transaction())
    return not connection.closed and bool(connection.info.transaction_status)  # libpq's: 0 is idle
