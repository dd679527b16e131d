"""Hooks the guard into psycopg2.

It wraps the methods of psycopg2's own classes. Subclasses would not do: a program can ask for the plain
cursor class, and a connection that is older than the client cannot change its class. On connections that are
not guarded, the methods call the original at once.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import itertools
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

_TP_INIT = 60  # Py_tp_init of Python's stable ABI.

_execute = extensions.cursor.execute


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


def _guard_large_object_method(original: Method) -> Method:
    def method(large_object: Any, *arguments: Any, **options: Any) -> Any:
        is_new = original.__name__ == "__init__" and arguments
        connection = arguments[0] if is_new else _guarded_connection_of(large_object)
        state = isinstance(connection, extensions.connection) and states.get(connection)
        if not state:
            return original(large_object, *arguments, **options)
        with state.mutex, blocking(Psycopg2Guard(connection, state).guarding(lambda: "update")):
            return original(large_object, *arguments, **options)

    return method


def _guarded_connection_of(large_object: Any) -> Any:
    """psycopg2 does not tell it. Its address is the object's first field, which is only compared."""
    address = ctypes.c_void_p.from_address(id(large_object) + object.__basicsize__).value
    return next((known for reference in states.keyrefs() if id(known := reference()) == address), None)


def _replace_builtin_method(owner: type, name: str, wrap: Callable[[Method], Method]) -> None:
    """Wraps a method of a class that is written in C, for which Python refuses `setattr`."""
    (methods,) = gc.get_referents(vars(owner))  # The dictionary behind the read-only view.
    methods[name] = functools.wraps(methods[name])(wrap(methods[name]))
    ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyType_Modified", ctypes.pythonapi))(owner)  # Clears caches.


def _use_replaced_constructor(owner: Any) -> None:
    """A class in C calls its constructor through a slot. This sets it to what a class in Python has there."""
    get_slot = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_int)
    slot_of = get_slot(("PyType_GetSlot", ctypes.pythonapi))
    fields, builtin = ctypes.cast(id(owner), ctypes.POINTER(ctypes.c_void_p)), slot_of(owner, _TP_INIT)
    index = next(index for index in itertools.count() if fields[index] == builtin)
    fields[index] = slot_of(Guard, _TP_INIT)
    for subclass in owner.__subclasses__():
        subclass.__bases__ = subclass.__bases__  # Inherits the slots anew.


for _name in _CURSOR_METHODS:
    _replace_builtin_method(extensions.cursor, _name, _guard_cursor_method)
for _name in ("__init__", "write", "truncate", "unlink"):
    _replace_builtin_method(extensions.lobject, _name, _guard_large_object_method)
_use_replaced_constructor(extensions.lobject)
