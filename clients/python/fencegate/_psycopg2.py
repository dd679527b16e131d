"""Hooks the guard into psycopg2.

Its own cursor class is written in C, and cannot be changed. So guarded connections get a subclass as their
default, and the guard wraps the methods of all subclasses, such as RealDictCursor.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from typing import Any

import psycopg2.extras  # noqa: F401  (its cursors are subclasses)
from psycopg2 import extensions, sql

from ._guard import MARK, Guard, Text, blocking, replace_method, states

Method = Callable[..., Any]

# The methods that send a statement, with the statement that they build. None: it is their first argument.
_METHODS = {
    "execute": None,
    "executemany": None,
    "copy_expert": None,
    "copy_from": "copy",
    "copy_to": "copy",
    "callproc": "select",
}

_hooked: weakref.WeakSet[type] = weakref.WeakSet()
_hooking = threading.Lock()


class Cursor(extensions.cursor):  # type: ignore[misc]
    """The default cursor of guarded connections."""


def hook(connection: Any) -> object:
    """Returns a mutex for the connection."""
    if connection.cursor_factory in (None, extensions.cursor):
        connection.cursor_factory = Cursor
    with _hooking:
        for subclass in extensions.cursor.__subclasses__():
            # That of replication connections is written in C, too.
            if subclass not in _hooked and subclass.__module__ != extensions.__name__:
                _hooked.add(subclass)
                for name in _METHODS:
                    replace_method(subclass, name, _guard_method(name))
    return threading.RLock()


class Psycopg2Guard(Guard):
    async def execute(self, sql: str, *parameters: object) -> Any:
        with extensions.cursor(self.connection) as cursor:
            cursor.execute(sql, parameters or None)
            return cursor.fetchone()[0] if cursor.description else None

    async def close(self) -> None:
        self.connection.close()

    def is_in_transaction(self) -> bool:
        return bool(self.connection.get_transaction_status() != extensions.TRANSACTION_STATUS_IDLE)

    def is_autocommit(self) -> bool:
        # psycopg2 keeps its own account. After a `commit` in SQL, it begins no other transaction.
        begins = not self.connection.autocommit and self.connection.status == extensions.STATUS_READY
        return not begins and not self.is_in_transaction()

    async def begin(self) -> bool:
        # Inside `with connection:`, psycopg2 begins a transaction in spite of autocommit.
        status = self.connection.status
        await self.execute("begin")
        return bool(self.connection.status == status)

    def is_marked(self) -> bool:
        return not self.connection.closed and self.connection.get_parameter_status(MARK) == "on"

    def process_id(self) -> int:
        return int(self.connection.get_backend_pid())


def _guard_method(name: str) -> Callable[[Method], Method]:
    def guard_method(original: Method) -> Method:
        def method(cursor: Any, *arguments: Any, **options: Any) -> Any:
            state = cursor.connection and states.get(cursor.connection)
            if not state:
                return original(cursor, *arguments, **options)

            def text() -> Text:
                query = _METHODS[name] or (arguments[0] if arguments else options.get("query"))
                return query.as_string(cursor) if isinstance(query, sql.Composable) else query

            guard = Psycopg2Guard(cursor.connection, state)
            with state.mutex:
                if name == "execute":
                    return guard.run_blocking(text, lambda: original(cursor, *arguments, **options))
                with blocking(guard.guarding(text)):
                    return original(cursor, *arguments, **options)

        return method

    return guard_method
