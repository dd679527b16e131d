"""Calls fencegate's functions inside the program's own transactions, whatever library they come from."""

from __future__ import annotations

import sys
from collections.abc import Awaitable
from typing import Any, Protocol


class AsyncConnection(Protocol):
    """A connection of asyncpg, psycopg's AsyncConnection, SQLAlchemy's AsyncConnection or AsyncSession."""

    def execute(self, *arguments: Any, **options: Any) -> Awaitable[Any]: ...


def for_each(call: str, fences: str = "%s", tokens: str = "%s") -> str:
    """A statement that calls a function for each fence and its token, and returns whether all say yes."""
    held = f"unnest(cast({fences} as text[]), cast({tokens} as text[])) held(fence, token)"
    return f"select bool_and(fencegate.{call}) from {held}"


def call(connection: Any, function: str, fences: list[str], tokens: list[str]) -> Any:
    """Returns whether a function says yes to all fences. For async connections the answer has to be awaited."""
    question = f"{function}(fence, token)"
    if hasattr(connection, "exec_driver_sql") or hasattr(connection, "get_bind"):  # SQLAlchemy: Connection, Session
        from sqlalchemy import text

        clause = text(for_each(question, ":fences", ":tokens"))
        return connection.execute(clause, {"fences": fences, "tokens": tokens}).scalar()
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return connection.fetchval(for_each(question, "$1", "$2"), fences, tokens)
    statement, parameters = for_each(question), (fences, tokens)
    if hasattr(connection, "settings_dict"):  # Django
        connection.ensure_connection()
        connection = connection.connection
    cursor = tuple_cursor(connection)
    executed = cursor.execute(statement, parameters)
    return _first_value(cursor, executed) if hasattr(executed, "__await__") else cursor.fetchone()[0]


async def _first_value(cursor: Any, executed: Awaitable[Any]) -> Any:
    await executed
    return (await cursor.fetchone())[0]


def tuple_cursor(connection: Any) -> Any:
    """A plain cursor of psycopg or psycopg2. Those of the program may return other rows, or log the token."""
    psycopg, psycopg2 = sys.modules.get("psycopg"), sys.modules.get("psycopg2.extensions")
    if psycopg and isinstance(connection, (psycopg.Connection, psycopg.AsyncConnection)):
        kind = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        return kind(connection, row_factory=psycopg.rows.tuple_row)
    if psycopg2 and isinstance(connection, psycopg2.connection):
        return connection.cursor(cursor_factory=psycopg2.cursor)
    return connection.cursor()


def require_transaction(connection: Any) -> None:
    """With bind parameters, Postgres cannot tell that nothing follows `enter`."""
    if not is_in_transaction(driver_connection(connection)):
        raise RuntimeError("the connection is in autocommit: begin a transaction, then enter the fence")


def driver_connection(connection: Any) -> Any:
    if hasattr(connection, "get_bind"):  # SQLAlchemy's Session
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql"):
        return connection.connection.driver_connection
    return getattr(connection, "connection", connection)  # Django


def is_in_transaction(connection: Any) -> bool:
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return bool(connection.is_in_transaction())
    return bool(connection.info.transaction_status)  # libpq's: 0 is idle
