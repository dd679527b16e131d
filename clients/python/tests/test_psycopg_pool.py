"""An engine whose `creator` borrows from psycopg_pool, so that the client's connections are the pool's."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool
from support import Sql

from fencegate import Client

pytestmark = pytest.mark.skipif(sa.__version__.startswith("1."), reason="psycopg 3 needs SQLAlchemy 2")

SIZE = 4
DIALECT = "postgresql+psycopg://"
# The client changes both settings on its own connections.
SETTINGS = "set statement_timeout = '8s'; set default_transaction_isolation = 'repeatable read'; commit"
STATE = """
    select current_setting('statement_timeout'), current_setting('default_transaction_isolation'),
           (select count(*) from pg_listening_channels())"""
UNCHANGED = ("8s", "repeatable read", 0)
LISTENERS = "select count(*) from pg_stat_activity where application_name = %s and query = 'listen fencegate'"


def pool_options(name: str) -> dict[str, Any]:
    return {
        "min_size": SIZE,
        "close_returns": True,
        "kwargs": {"application_name": name},
        "configure": lambda connection: connection.execute(SETTINGS),
    }


@pytest.fixture
def pool(fence: str) -> Iterator[ConnectionPool]:
    with ConnectionPool(URL, **pool_options(fence)) as pool:
        pool.wait()
        yield pool


@pytest.fixture
def engine(pool: ConnectionPool) -> Any:
    return sa.create_engine(DIALECT, poolclass=NullPool, creator=pool.getconn)


def use_and_close_client(engine: Any, pool: Any, fence: str, sql: Sql) -> None:
    """Makes a client listen for a release, and then waits until the pool has all its slots back."""
    locks = Client(engine)
    with ThreadPoolExecutor() as threads, Client(URL).lock(fence):
        waiter = threads.submit(lambda: locks.lock(fence).acquire(guard=False).release())
        eventually(lambda: sql(LISTENERS, fence))
    assert waiter.result()
    locks.close()
    eventually(lambda: pool.get_stats()["pool_available"] == SIZE)


def test_rollbacks_work_after_a_lock(engine: Any, pool: ConnectionPool, fence: str, sql: Sql) -> None:
    sql(f"create table draft_{fence} ()")
    use_and_close_client(engine, pool, fence, sql)
    for connection in [engine.connect() for _ in range(SIZE)]:
        with connection:
            connection.execute(sa.text(f"insert into draft_{fence} default values"))
            connection.rollback()
            assert sql(f"select count(*) from draft_{fence}") == 0
            assert connection.execute(sa.text(STATE)).one() == UNCHANGED


def test_async_pool_gets_its_slots_back_unchanged(fence: str, sql: Sql) -> None:
    async def main() -> None:
        async with AsyncConnectionPool(URL, **pool_options(fence)) as pool:
            await pool.wait()
            engine = create_async_engine(DIALECT, poolclass=NullPool, async_creator=pool.getconn)
            await asyncio.to_thread(use_and_close_client, engine, pool, fence, sql)
            for connection in [await pool.getconn() for _ in range(SIZE)]:
                assert not connection.autocommit
                assert await (await connection.execute(STATE)).fetchone() == UNCHANGED
                await connection.close()

    asyncio.run(main())


def test_connection_that_breaks_costs_no_slot(engine: Any, pool: ConnectionPool, fence: str) -> None:
    locks = Client(engine)
    with pytest.raises(sa.exc.DBAPIError):
        engine._fencegate.ask_once("select pg_terminate_backend(pg_backend_pid())", {}, 60)
    eventually(lambda: pool.get_stats()["pool_available"] == SIZE)
    assert locks.lock(fence).acquire(guard=False).release()
    locks.close()


def test_connection_whose_close_returns_it_is_returned_once(fence: str) -> None:
    """Before `close_returns`, SQLAlchemy needed such a class. A second return would grow the pool."""
    returned = []

    class ReturningConnection(psycopg.Connection):
        def close(self) -> None:
            if getattr(self, "_pool", None):
                self._pool.putconn(self)
            else:
                super().close()

    class RecordingPool(ConnectionPool):
        def putconn(self, connection: Any) -> None:
            if connection.closed:
                returned.append(connection)
            super().putconn(connection)

    with RecordingPool(URL, connection_class=ReturningConnection) as pool:
        locks = Client(sa.create_engine(DIALECT, poolclass=NullPool, creator=pool.getconn))
        assert locks.lock(fence).acquire(guard=False).release()
        locks.close()
        assert len(returned) == len(set(returned)) > 0


def test_require_lease_does_not_refuse_the_clients_requests(engine: Any, fence: str, sql: Sql) -> None:
    sql(f"create table entry_{fence} ()")
    locks = Client(engine, require_lease=True)
    for connection in [engine.connect() for _ in range(SIZE)]:  # Each checkout guards a connection.
        connection.close()
    with locks.lock(fence), engine.begin() as connection:
        connection.execute(sa.text(f"insert into entry_{fence} default values"))
    assert sql(f"select count(*) from entry_{fence}") == 1
    locks.close()


def test_psycopg_pool_has_the_private_attributes_that_the_client_reads(pool: ConnectionPool) -> None:
    with pool.connection() as connection:
        assert connection._pool is pool
        assert isinstance(pool._sched_runner, threading.Thread)

    async def main() -> None:
        async with AsyncConnectionPool(URL, min_size=1) as pool, pool.connection() as connection:
            assert connection._pool is pool
            assert isinstance(pool._sched_runner, asyncio.Task)

    asyncio.run(main())
