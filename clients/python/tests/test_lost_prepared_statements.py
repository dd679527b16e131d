"""A session can lose the guard's prepared query, although the program itself has prepared nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg
import psycopg
import pytest
from support import Sql, Steal, make_engine

from fencegate import Client, LeaseLost

# psycopg would notice a plain `deallocate all`.
FORGET = "create function pg_temp.forget() returns void language sql as 'deallocate all'"
PAY = "update invoice set paid = true where id = 7"

ways = pytest.mark.parametrize(
    ("driver", "autocommit"), [("psycopg_async", True), ("psycopg_async", False), ("asyncpg", True)]
)


@asynccontextmanager
async def after_the_loss(fence: str, driver: str, autocommit: bool) -> AsyncIterator[Any]:
    """Yields a connection under a lock, which has the sequence `runs`."""
    engine = make_engine(driver, autocommit=autocommit)
    # After a takeover, `async with` could cancel the block before the statement has raised its own error.
    with Client(engine).lock(fence, ttl=600):
        async with engine.connect() as outer:
            connection = (await outer.get_raw_connection()).driver_connection
            try:
                warm_up = [f"select {number}" for number in range(10)]  # psycopg prepares after five uses.
                for text in [FORGET, "create temp sequence runs", *warm_up, "select pg_temp.forget()"]:
                    await connection.execute(text)
                    await commit(connection)
                yield connection
            finally:
                await outer.invalidate()


async def commit(connection: Any) -> None:
    if isinstance(connection, psycopg.AsyncConnection):
        await connection.commit()


@ways
def test_statement_runs_once(fence: str, sql: Sql, unpaid: None, driver: str, autocommit: bool) -> None:
    async def main() -> None:
        async with after_the_loss(fence, driver, autocommit) as connection:
            await connection.execute("update invoice set paid = nextval('runs') = 1 where id = 7")
            await commit(connection)

    asyncio.run(main())
    assert sql("select paid from invoice where id = 7")


@ways
def test_stale_write_is_refused(
    fence: str, sql: Sql, steal: Steal, unpaid: None, driver: str, autocommit: bool
) -> None:
    errors: list[Exception] = []

    async def main() -> None:
        async with after_the_loss(fence, driver, autocommit) as connection:
            steal(fence)
            try:
                await connection.execute(PAY)
            except Exception as error:  # The block can report the loss in place of another error.
                errors.append(error)
                raise

    with pytest.raises(LeaseLost):
        asyncio.run(main())
    assert [type(error) for error in errors] == [LeaseLost]
    assert not sql("select paid from invoice where id = 7")


def test_statement_that_fails_with_the_same_code_is_not_repeated(fence: str) -> None:
    async def main() -> None:
        async with after_the_loss(fence, "psycopg_async", autocommit=True) as connection:
            await connection.execute(
                "create function pg_temp.fail() returns void language plpgsql"
                " as $$ begin perform nextval('runs'); raise sqlstate '26000'; end $$"
            )
            await connection.execute("select 1")  # The guard recovers here.
            with pytest.raises(psycopg.errors.InvalidSqlStatementName):
                await connection.execute("select pg_temp.fail()")
            assert await (await connection.execute("select last_value from runs")).fetchone() == (1,)

    asyncio.run(main())


def test_only_one_transaction_of_asyncpg_fails(fence: str, sql: Sql, unpaid: None) -> None:
    async def main() -> None:
        async with after_the_loss(fence, "asyncpg", autocommit=True) as connection:
            with pytest.raises(asyncpg.InvalidSQLStatementNameError):
                async with connection.transaction():
                    await connection.execute(PAY)
            async with connection.transaction():
                await connection.execute(PAY)

    asyncio.run(main())
    assert sql("select paid from invoice where id = 7")
