"""The guard ends its own transaction after asyncpg's `timeout` has cancelled a statement in autocommit."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import pytest
from conftest import URL
from support import Network, Sql, make_engine

from fencegate import Client

SLOW_QUERY = "select pg_sleep(5)"
STALL_SECONDS = 4


@asynccontextmanager
async def locked_connection(fence: str, url: str = URL) -> AsyncIterator[Any]:
    engine = make_engine("asyncpg", url=url)
    async with Client(engine).lock(fence, ttl=600), engine.connect() as connection:
        try:
            yield (await connection.get_raw_connection()).driver_connection
        finally:
            await connection.invalidate()


async def time_out(connection: Any) -> None:
    with pytest.raises(asyncio.TimeoutError):
        await connection.execute(SLOW_QUERY, timeout=0.3)


def test_connection_survives_a_timeout_while_the_server_stalls(fence: str, sql: Sql, unpaid: None) -> None:
    """A time limit on the guard's cleanup would close this healthy connection."""

    async def main(network: Network, stall: ExitStack) -> None:
        def stall_after_timeout(record: Any) -> None:
            if record.query == SLOW_QUERY:
                stall.enter_context(network.delaying(STALL_SECONDS))
                asyncio.get_running_loop().call_later(STALL_SECONDS, stall.close)

        async with locked_connection(fence, network.url) as connection:
            with connection.query_logger(stall_after_timeout):
                await time_out(connection)
            await connection.execute("update invoice set paid = true where id = 7")

    with Network() as network, ExitStack() as stall:
        asyncio.run(main(network, stall))
    assert sql("select paid from invoice where id = 7")


@pytest.mark.parametrize("last_query", [SLOW_QUERY, "commit"])
def test_task_that_is_cancelled_just_after_a_timeout_ends(fence: str, last_query: str) -> None:
    """The guard's cleanup must not swallow the cancellation."""

    async def work(connection: Any) -> None:
        await time_out(connection)
        await asyncio.sleep(3600)

    async def main() -> None:
        async with locked_connection(fence) as connection:
            others = asyncio.all_tasks()

            def shut_down(record: Any) -> None:
                """Cancels the work and any task of the guard, but not the driver's cancel request."""
                if record.query == last_query:
                    for task in asyncio.all_tasks() - others - connection._cancellations:
                        task.cancel()

            with connection.query_logger(shut_down):
                worker = asyncio.create_task(work(connection))
                await asyncio.wait([worker], timeout=30)
            assert worker.cancelled()
            assert connection.is_closed() or not connection.is_in_transaction()

    asyncio.run(main())
