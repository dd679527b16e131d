"""Keeps the SQLAlchemy objects in `request.state` readable, although their session ends before the response.

A middleware may read such an object, for example the user, when it gets the response. Without `require_token`
the session is still open then. With it, the commit has expired the object, and the close has detached it.
With an async session, a middleware can read only the object's loaded columns.
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any

from ._threads import wait_in_thread


@contextmanager
def keeping_readable(values: Iterable[Any], cleanup: AsyncExitStack) -> Iterator[None]:
    """For a block that may end the sessions of these values. They stay readable until `cleanup` ends."""
    attached = [(value, session) for value in values if (session := _session_of(value))]
    # An async session cannot load an attribute when it is read, so its objects get their values back.
    loaded = [(value, _loaded_columns(value)) for value, session in attached if _is_async(session)]
    yield
    for value, columns in loaded:
        _restore_columns(value, columns)
    closed = [(value, session) for value, session in attached if not session.identity_map]
    for value, session in closed:
        if not _is_async(session) and _attach(value, session):
            cleanup.push_async_callback(wait_in_thread, session.close)


def _session_of(value: Any) -> Any:
    orm = sys.modules.get("sqlalchemy.orm")
    return orm.object_session(value) if orm and hasattr(type(value), "__mapper__") else None


def _is_async(session: Any) -> bool:
    extension = sys.modules.get("sqlalchemy.ext.asyncio")
    return bool(extension and extension.async_session(session))


def _loaded_columns(value: Any) -> dict[str, object]:
    state = sys.modules["sqlalchemy"].inspect(value)
    return {
        column.key: state.dict[column.key] for column in state.mapper.column_attrs if column.key in state.dict
    }


def _restore_columns(value: Any, columns: dict[str, object]) -> None:
    sqlalchemy = sys.modules["sqlalchemy"]
    state = sqlalchemy.inspect(value)
    if state.detached:
        for key in columns.keys() & state.expired_attributes:
            sqlalchemy.orm.attributes.set_committed_value(value, key, columns[key])


def _attach(value: Any, session: Any) -> bool:
    """Returns false if the object was deleted, or if the session cannot be used after its close."""
    sqlalchemy = sys.modules["sqlalchemy"]
    if sqlalchemy.inspect(value).detached:
        with suppress(sqlalchemy.exc.InvalidRequestError):
            session.add(value)
            return True
    return False
