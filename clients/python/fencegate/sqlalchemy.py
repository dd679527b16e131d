"""SQLAlchemy: `fencegate.Client(engine)` guards the connections of the engine's pool."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from sqlalchemy import event, exc
from sqlalchemy.engine import Connection as EngineConnection
from sqlalchemy.engine import Engine
from sqlalchemy.pool.base import _ConnectionFairy

from ._connection import AsyncpgConnection, AsyncPsycopgConnection, BlockingConnection, Connection, in_loop
from ._context import held
from ._database import Database
from ._errors import is_database_error
from ._guard import guard_connection, instances, states


def guard_engine(engine: Any) -> Database:
    """Returns the database of an Engine or AsyncEngine. All clients of an engine share it."""
    engine = getattr(engine, "sync_engine", engine)
    if not isinstance(engine, Engine):
        raise TypeError(f"pass the engine, not a {type(engine).__name__}")
    if "_fencegate" not in vars(engine):
        vars(engine)["_fencegate"] = GuardedEngine(engine)
    database: Database = vars(engine)["_fencegate"]
    return database


class GuardedEngine(Database):
    def __init__(self, engine: Engine) -> None:
        super().__init__(self._open)
        self._engine = engine
        event.listen(engine, "checkout", self._guard)
        event.listen(engine, "before_cursor_execute", self._guard_older)
        # The program may have checked connections out before it made the client.
        for checkout in instances(_ConnectionFairy):
            if getattr(checkout, "_pool", None) is engine.pool and checkout.dbapi_connection is not None:
                self._guard(checkout.dbapi_connection)

    def _guard(self, connection: Any, *_: object) -> None:
        guard_connection(self._engine.dialect.get_driver_connection(connection), self)

    def _guard_older(self, connection: EngineConnection, *_: object) -> None:
        """The search above misses connections after `gc.freeze`, and those of a pool that was replaced."""
        if held() and connection.connection.driver_connection not in states:
            self._guard(connection.connection.dbapi_connection)

    def _open(self) -> Connection:
        if not self._engine.dialect.is_async:
            return BlockingConnection(self._connect_driver())
        from sqlalchemy.util import greenlet_spawn  # It needs SQLAlchemy's extra `asyncio`.

        driver = in_loop(greenlet_spawn(self._connect_driver))
        return (
            AsyncpgConnection(driver) if self._engine.driver == "asyncpg" else AsyncPsycopgConnection(driver)
        )

    def _connect_driver(self) -> Any:
        """Connects as the engine's pool does, with the program's listeners, but without a place in it."""
        pool: Any = self._engine.pool
        record = SimpleNamespace(info={}, record_info={})
        connection = pool._invoke_creator(record)
        try:
            for listener in pool.dispatch.connect:
                # Those are for the engine's first connection. One of them initializes the dialect.
                if not getattr(listener, "__qualname__", "").startswith("only_once."):
                    listener(connection, record)
            connection.commit()
        except BaseException:
            connection.close()
            raise
        return self._engine.dialect.get_driver_connection(connection)

    def _explain(self, error: Exception) -> Exception:
        """Errors of the driver get the classes of SQLAlchemy, as those of the engine do."""
        explained = super()._explain(error)
        if explained is error and is_database_error(error):
            return exc.DBAPIError.instance(None, None, error, type(error))
        return explained
