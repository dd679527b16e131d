"""`Lease.enter`: calls fencegate's functions in the application's own transaction, of whatever library."""

from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from .._drivers import array, plain_cursor, send_secrets_as_text, unwrap
from .._errors import GRANT_REMEDY, INSUFFICIENT_PRIVILEGE, message, sqlstate


class AsyncConnection(Protocol):
    """A connection of asyncpg, psycopg's AsyncConnection, SQLAlchemy's AsyncConnection or AsyncSession."""

    def execute(self, *arguments: Any, **options: Any) -> Awaitable[Any]: ...


def for_each(condition: str, fences: str = "%s", tokens: str = "%s") -> str:
    """A statement that returns a row if the condition is true for each `fence` and its `token`."""
    arrays = (f"cast(cast({texts} as text) as text[])" for texts in (fences, tokens))
    return f"select 1 from unnest({', '.join(arrays)}) held(fence, token) having bool_and({condition})"


@contextmanager
def naming_missing_grant() -> Iterator[None]:
    """Adds the remedy to the driver's error. After `set role`, it is not the client's role that lacks it."""
    try:
        yield
    except Exception as error:
        if sqlstate(error) == INSUFFICIENT_PRIVILEGE and GRANT_REMEDY not in message(error):
            cause = "Under a lock, the current role must be able to check the token"
            error.args = (f"{message(error)}. {cause}: {GRANT_REMEDY}",)
        raise


def call(connection: Any, function: str, tokens_by_fence: Mapping[str, str]) -> Any:
    """Returns a true value if a function says yes to all fences. For async connections, await the result."""
    expression = f"fencegate.{function}(fence, token)"
    fences, tokens = array(tokens_by_fence), array(tokens_by_fence.values())
    if hasattr(connection, "exec_driver_sql") or hasattr(connection, "get_bind"):
        from sqlalchemy import text

        send_secrets_as_text(driver_connection(connection))
        clause = text(for_each(expression, ":fences", ":tokens"))
        return connection.execute(clause, {"fences": fences, "tokens": tokens}).fetchall()
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return connection.fetch(for_each(expression, "$1", "$2"), fences, tokens)
    if hasattr(connection, "settings_dict"):  # Django
        connection.ensure_connection()
        connection = connection.connection
    cursor = plain_cursor(connection)
    executed = cursor.execute(for_each(expression), (fences, tokens))
    return _rows(cursor, executed) if hasattr(executed, "__await__") else cursor.fetchall()


async def _rows(cursor: Any, executed: Awaitable[Any]) -> Any:
    await executed
    return await cursor.fetchall()


def driver_connection(connection: Any) -> Any:
    if hasattr(connection, "get_bind"):  # SQLAlchemy's Session
        connection = connection.connection()
    if hasattr(connection, "exec_driver_sql"):
        return unwrap(connection.connection.driver_connection)
    return unwrap(getattr(connection, "connection", connection))  # Django


def is_in_test_case(connection: Any) -> bool:
    """Whether this is a connection of Django, in the transaction that a TestCase begins around a test."""
    return any(block._from_testcase for block in getattr(connection, "atomic_blocks", [])[:1])
