"""A script that commits leaves no token on its connection, however its last transaction ends."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from support import DRIVERS, Sql, make_engine, run_blocking

from fencegate import Client

TOKEN = "select coalesce(current_setting('fencegate.token', true), '')"
ADD = "insert into scripted values ({})".format
LEAVES_OPEN = f"begin; {ADD(1)}; commit; begin; {ADD(2)}"
SCRIPTS = {"open": LEAVES_OPEN, "failed": f"{LEAVES_OPEN}; select 1 / 0"}


@pytest.fixture(autouse=True)
def protected_table(sql: Sql) -> Iterator[None]:
    sql("create table scripted (id int)")
    sql("select fencegate.protect('scripted', fence => 'scripted')")
    yield
    sql("select fencegate.unprotect('scripted')")
    sql("drop table scripted")


def send_script(connection: Any, script: str) -> None:
    """SQLAlchemy would let asyncpg prepare the script, which Postgres rejects."""
    if connection.dialect.driver == "asyncpg":
        connection.exec_driver_sql("select 1")  # Begins SQLAlchemy's transaction.
        connection.connection.dbapi_connection.run_async(lambda driver: driver.execute(script))
    else:
        connection.exec_driver_sql(script)


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_next_user_of_the_connection_has_no_token(
    sql: Sql, driver: str, autocommit: bool, script: str, end: str
) -> None:
    def program(engine: Any) -> None:
        with Client(engine).lock("scripted"), engine.connect() as connection:
            with suppress(Exception):
                send_script(connection, SCRIPTS[script])
            connection.exec_driver_sql(end) if autocommit else getattr(connection, end)()
        for _ in range(2):  # A rollback must not bring the token back.
            with engine.connect() as connection:
                assert connection.exec_driver_sql(TOKEN).scalar() == ""
                with pytest.raises(sa.exc.DBAPIError, match="has no token"):
                    connection.exec_driver_sql(ADD(3))

    run_blocking(make_engine(driver, autocommit=autocommit), program)
    rows = sql("select array_agg(id order by id) from scripted")
    assert rows == ([1, 2] if (script, end) == ("open", "commit") else [1])


@pytest.mark.parametrize("driver", DRIVERS)
def test_next_transaction_keeps_its_isolation_and_can_be_rolled_back(
    sql: Sql, unpaid: None, driver: str
) -> None:
    def program(engine: Any) -> None:
        with Client(engine).lock("scripted"), engine.connect() as connection:
            send_script(connection, LEAVES_OPEN)
        with engine.connect() as connection:
            connection.exec_driver_sql("set transaction isolation level serializable")
            connection.exec_driver_sql("update invoice set paid = true")
            assert connection.exec_driver_sql("show transaction_isolation").scalar() == "serializable"

    run_blocking(make_engine(driver), program)
    assert sql("select count(*) from invoice where paid") == 0


@pytest.mark.parametrize("block", ["transaction", "pipeline"])
@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
def test_block_of_psycopg_has_no_token(autocommit: bool, block: str) -> None:
    engine = make_engine(autocommit=autocommit)
    with engine.connect() as outer:
        connection: psycopg.Connection[Any] = outer.connection.driver_connection
        with Client(engine).lock("scripted"):
            connection.execute(LEAVES_OPEN)
            connection.rollback()
        with getattr(connection, block)():
            assert connection.execute(TOKEN).fetchone() == ("",)
    engine.dispose()


@pytest.mark.parametrize("block", ["transaction", "pipeline"])
def test_async_block_of_psycopg_has_no_token(block: str) -> None:
    async def main() -> None:
        engine = make_engine("psycopg_async")
        async with engine.connect() as outer:
            connection = (await outer.get_raw_connection()).driver_connection
            async with Client(engine).lock("scripted"):
                await connection.execute(LEAVES_OPEN)
                await connection.cursor().executemany(ADD("%s"), [(3,), (4,)])  # It begins a pipeline.
                await connection.rollback()
            async with getattr(connection, block)():
                assert await (await connection.execute(TOKEN)).fetchone() == ("",)
        await engine.dispose()

    asyncio.run(main())


def test_named_cursor_of_psycopg2_has_no_token() -> None:
    engine = make_engine("psycopg2")
    with Client(engine).lock("scripted"), engine.connect() as connection:
        connection.exec_driver_sql(LEAVES_OPEN)
    with engine.connect() as connection:
        assert connection.execution_options(stream_results=True).exec_driver_sql(TOKEN).scalar() == ""
    engine.dispose()
