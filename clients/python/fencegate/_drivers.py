"""The connections of psycopg, psycopg2 and asyncpg, as all rooms see them: below any tracer."""

import selectors
import sys
from collections.abc import Iterable
from typing import Any

_IDLE_IN_TRANSACTION = 2  # libpq's PQTRANS_INTRANS
_IN_FAILED_TRANSACTION = 3  # PQTRANS_INERROR


class Secret(str):
    """A parameter of fencegate's own statements. The application's adapters do not apply to it.

    Tracebacks do not show it: it may have tokens, or the nonce that they are made from.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"

    def __conform__(self, _protocol: object) -> object:
        """psycopg2 calls this before it looks for an adapter of the base class."""
        return sys.modules["psycopg2.extensions"].QuotedString(self)


def unsupported_driver(name: str) -> TypeError:
    return TypeError(f"this client needs Postgres, with psycopg, psycopg2 or asyncpg, and cannot use {name}")


def array(values: Iterable[str]) -> Secret:
    """Returns the text of an array, for a parameter. The application may send lists as JSON."""
    quoted = ('"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"' for value in values)
    return Secret("{" + ",".join(quoted) + "}")


def unwrap(traced: Any) -> Any:
    """Returns the connection, class or function behind a tracer's proxy, which would record the token."""
    while hasattr(traced, "__wrapped__"):
        traced = traced.__wrapped__
    return traced


def plain_cursor(connection: Any) -> Any:
    """A cursor of psycopg or psycopg2 that sends a Secret as text, and returns tuples.

    The application's cursor may return other rows, or log the token. Its loaders still apply, and may turn
    false into "f". So a statement answers a yes-or-no question with one row or none.
    """
    connection = unwrap(connection)
    psycopg, psycopg2 = sys.modules.get("psycopg"), sys.modules.get("psycopg2.extensions")
    if psycopg and isinstance(connection, (psycopg.Connection, psycopg.AsyncConnection)):
        kind = psycopg.AsyncCursor if isinstance(connection, psycopg.AsyncConnection) else psycopg.Cursor
        cursor = unwrap(kind)(connection, row_factory=psycopg.rows.tuple_row)
        send_secrets_as_text(cursor)
        return cursor
    if psycopg2 and isinstance(connection, psycopg2.connection):
        return psycopg2.cursor(connection)
    return connection.cursor()


def send_secrets_as_text(context: Any) -> None:
    """For a cursor or connection of psycopg 3, which would use the application's dumper of `str`."""
    if hasattr(context, "adapters"):
        context.adapters.register_dumper(Secret, sys.modules["psycopg.types.string"].StrDumper)


def is_closed(connection: Any) -> bool:
    return bool(connection.is_closed() if hasattr(connection, "is_closed") else connection.closed)


def is_in_transaction(connection: Any) -> bool:
    if hasattr(connection, "is_in_transaction"):  # asyncpg
        return not connection.is_closed() and bool(connection.is_in_transaction())
    return not connection.closed and bool(connection.info.transaction_status)  # libpq's: 0 is idle


def is_left_open(connection: Any) -> bool:
    """Whether the application has a transaction to end, even if the server has rolled it back."""
    if hasattr(connection, "is_closed"):  # asyncpg notices a disconnection by itself, and keeps the status.
        try:
            return bool(connection.is_in_transaction())
        except AttributeError:  # The application has closed the connection.
            return False
    # libpq notices it only in a call of the application, which then gets the error.
    return is_in_transaction(connection)


def is_aborted(connection: Any) -> bool:
    """Whether libpq says that an error has aborted the transaction."""
    return hasattr(connection, "info") and connection.info.transaction_status == _IN_FAILED_TRANSACTION


def was_disconnected(connection: Any) -> bool:
    """Whether the server has ended the session. It sends nothing else to a transaction that is idle."""
    if hasattr(connection, "is_closed"):  # asyncpg
        if not is_in_transaction(connection):
            return bool(connection.is_closed())
        descriptor = connection._transport.get_extra_info("socket").fileno()
    elif connection.closed or connection.info.transaction_status != _IDLE_IN_TRANSACTION:
        return bool(connection.closed)
    else:
        descriptor = connection.fileno()
    with selectors.DefaultSelector() as selector:
        selector.register(descriptor, selectors.EVENT_READ)
        return bool(selector.select(0))
