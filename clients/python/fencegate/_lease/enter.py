"""`Lease.enter`: calls fencegate's functions in the application's own transaction, of whatever library."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from typing import Any, Protocol

from .._drivers import tuple_cursor, unwrap


class AsyncConnection(Protocol):
    """A connection of asyncpg, psycopg's AsyncConnection, SQLAlchemy's AsyncConnection or AsyncSession."""

    def execute(self, *arguments: Any, **options: Any) -> Awaitable[Any]: ...


def for_each(call: str, fences: str = "%s", tokens: str = "%s") -> str:
    """A statement that calls a function for each fence and its token, and returns whether all say yes."""
    held = f"unnest(cast({fences} as text[]), cast({tokens} as text[])) held(fence, token)"
    return f"select bool_and(fencegate.{call}) from {held}"


def call(connection: Any, function: str, tokens_by_fence: Mapping[str, str]) -> Any:
    """Returns whether a function says yes to all fences. For async connections, await the result."""
    expression = f"{function}(fence, token)"
    fences, tokens = list(tokens_by_fence), list(tokens_by_fence.values())
    if hasattr(connection, "exec_driver_sql") or hasattr(connection, "get_bind"):
        from sqlalchemy import text

        clause = text(for_each(expression, ":fences", ":tokens"))
        return connection.execute(clause, {"fences": fences, "tokens": tokens}).scalar()
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return connection.fetchval(for_each(expression, "$1", "$2"), fences, tokens)
    if hasattr(connection, "settings_dict"):  # Django
        connection.ensure_connection()
        connection = connection.connection
    cursor = tuple_cursor(connection)
    executed = cursor.execute(for_each(expression), (fences, tokens))
    return _first_value(cursor, executed) if hasattr(executed, "__await__") else cursor.fetchone()[0]


async def _first_value(cursor: Any, executed: Awaitable[Any]) -> Any:
    await executed
    return (await cursor.fetchone())[0]


def driver_connection(connection: Any) -> Any:
    if hasattr(connection, "get_bind"):  # SQLAlchemy's Session
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql"):
        return unwrap(connection.connection.driver_connection)
    return unwrap(getattr(connection, "connection", connection))  # Django
