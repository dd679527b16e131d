"""Hooks the guard into psycopg2.

It wraps the methods of psycopg2's own classes. Subclasses would not do: a program can ask for the plain
cursor class, and a connection that is older than the client cannot change its class. On connections that are
not guarded, the methods call the original at once.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import threading
from collections.abc import Callable
from typing import Any

from psycopg2 import extensions, sql

from ._guard import MARK, Guard, Text, blocking, states

Method = Callable[..., Any]

# The methods that send a statement, with the statement that they build. None: it is their first argument.
_CURSOR_METHODS = {
    "execute": None,
    "executemany": None,
    "copy_expert": None,
    "copy_from": "copy",
    "copy_to": "copy",
    "callproc": "select",
}

_execute, _PlainLargeObject = extensions.cursor.execute, extensions.lobject


def hook(connection: Any) -> object:
    """Returns a mutex for the connection."""
    return threading.RLock()


class Psycopg2Guard(Guard):
    async def execute(self, sql: str, *parameters: object) -> Any:
        with extensions.cursor(self.connection) as cursor:
            _execute(cursor, sql, parameters or None)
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


def _guard_cursor_method(original: Method) -> Method:
    name = original.__name__

    def method(cursor: Any, *arguments: Any, **options: Any) -> Any:
        state = cursor.connection and states.get(cursor.connection)
        if not state:
            return original(cursor, *arguments, **options)

        def text() -> Text:
            query = _CURSOR_METHODS[name] or (arguments[0] if arguments else options.get("query"))
            return query.as_string(cursor) if isinstance(query, sql.Composable) else query

        guard = Psycopg2Guard(cursor.connection, state)
        with state.mutex:
            if name == "execute":
                return guard.run_blocking(text, lambda: original(cursor, *arguments, **options))
            with blocking(guard.guarding(text)):
                return original(cursor, *arguments, **options)

    return method


class LargeObject(_PlainLargeObject):  # type: ignore[misc, valid-type]
    """A large object whose changes are guarded. The plain class does not tell its connection."""

    def __init__(self, connection: Any, *arguments: Any) -> None:
        self.__connection = connection
        self.__guard(super().__init__, connection, *arguments)

    def write(self, data: str | bytes) -> Any:
        return self.__guard(super().write, data)

    def truncate(self, *length: int) -> Any:
        return self.__guard(super().truncate, *length)

    def unlink(self) -> Any:
        return self.__guard(super().unlink)

    def __guard(self, change: Method, *arguments: Any) -> Any:
        state = states.get(self.__connection)
        if state is None:
            return change(*arguments)
        with state.mutex, blocking(Psycopg2Guard(self.__connection, state).guarding(lambda: "update")):
            return change(*arguments)


@functools.cache
def _guarded_class(factory: Any) -> Any:
    """Adds the guard to the program's class of large objects."""
    if factory in (None, _PlainLargeObject):
        return LargeObject
    if not isinstance(factory, type):
        raise TypeError("fencegate cannot guard this lobject_factory: pass a subclass of lobject")
    return factory if issubclass(factory, LargeObject) else type(factory.__name__, (LargeObject, factory), {})


def _guard_lobject(original: Method) -> Method:
    def lobject(connection: Any, *arguments: Any, **options: Any) -> Any:
        if connection not in states:
            return original(connection, *arguments, **options)
        factory = _guarded_class(arguments[4] if arguments[4:] else options.pop("lobject_factory", None))
        return original(connection, *arguments[:4], **options, lobject_factory=factory)

    return lobject


def _replace_builtin_method(owner: type, name: str, wrap: Callable[[Method], Method]) -> None:
    """Wraps a method of a class that is written in C, for which Python refuses `setattr`."""
    (methods,) = gc.get_referents(vars(owner))  # The dictionary behind the read-only view.
    methods[name] = functools.wraps(methods[name])(wrap(methods[name]))
    ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyType_Modified", ctypes.pythonapi))(owner)  # Clears caches.


for _name in _CURSOR_METHODS:
    _replace_builtin_method(extensions.cursor, _name, _guard_cursor_method)
_replace_builtin_method(extensions.connection, "lobject", _guard_lobject)
extensions.lobject = LargeObject  # For programs that call the class itself.
