import asyncio
import threading

import asyncpg
import psycopg
import pytest
import sqlalchemy as sa
from conftest import eventually
from sqlalchemy.ext.asyncio import create_async_engine

import fencegate
from fencegate import Client, LeaseLost, LockHeld

UPDATE = sa.text("update invoice set paid = true")


def test_lock(url, fence, steal):
    locks = Client(url)

    async def main():
        async with locks.lock(fence) as lease:
            async with await psycopg.AsyncConnection.connect(url) as connection:
                await lease.enter(connection)
                await connection.execute("update invoice set paid = true where id = 7")
            with pytest.raises(RuntimeError, match="autocommit"):
                async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
                    await lease.enter(connection)
        with pytest.raises(LeaseLost):
            async with locks.lock(fence) as lease:
                steal(fence)
                async with await psycopg.AsyncConnection.connect(url) as connection:
                    await lease.enter(connection)

    asyncio.run(main())


def test_asyncpg(url, fence, steal):
    async def main():
        connection = await asyncpg.connect(url)
        with pytest.raises(LeaseLost):
            async with Client(url).lock(fence, fence + "2") as lease:
                async with connection.transaction():
                    await lease.enter(connection)
                with pytest.raises(RuntimeError, match="autocommit"):
                    await lease.enter(connection)
                steal(fence)
                async with connection.transaction():
                    await lease.enter(connection)
        await connection.close()

    asyncio.run(main())


def test_lost_lock_cancels_the_block(url, fence, steal):
    async def main():
        with pytest.raises(LeaseLost):
            async with Client(url).lock(fence, ttl=0.9):
                steal(fence)
                await asyncio.sleep(1000)
        await asyncio.sleep(0)  # The task itself is not cancelled.

    asyncio.run(main())


def test_cancelled_waiter_leaves_no_lock(url, fence, sql):
    "nor a place in the queue"
    locks = Client(url)

    async def wait():
        async with locks.lock(fence):
            pass

    async def main():
        async with locks.lock(fence):
            waiter = asyncio.create_task(wait())
            while not sql("select count(*) from fencegate.waiter where fence = %s", fence):
                await asyncio.sleep(0.02)
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
            eventually(lambda: not sql("select count(*) from fencegate.waiter where fence = %s", fence))
        async with locks.lock(fence, wait=30):
            with pytest.raises(LockHeld):
                async with Client(url).lock(fence, wait=0):
                    pass

    asyncio.run(main())


def test_busy_event_loop(url, fence):
    async def main():
        async with Client(url).lock(fence, ttl=9) as lease:
            first = lease._grant.deadline
            eventually(lambda: lease._grant.deadline > first)  # It blocks the loop.

    asyncio.run(main())


def test_busy_threads(url, fence):
    "all threads of the event loop wait for the lock, and its holder can still release it"
    locks = Client(url)

    def work():
        with Client(url).lock(fence):
            pass

    async def main():
        loop = asyncio.get_running_loop()
        async with locks.lock(fence):
            # The default executor has 36 threads at most on this machine's two cores. These are more.
            waiting = [loop.run_in_executor(None, work) for _ in range(3)]
            blocked = threading.Event()
            others = [loop.run_in_executor(None, blocked.wait) for _ in range(64)]
            await asyncio.sleep(0.1)
        blocked.set()
        await asyncio.gather(*waiting, *others)

    asyncio.run(main())


def test_decorator(url, fence):
    @Client(url).lock(fence)
    async def job(x):
        await asyncio.sleep(0)
        return x, fencegate.held()[0].name

    assert asyncio.run(job(3)) == (3, fence)


def test_two_tasks_exclude_each_other(url, fence):
    "also if one of them has started the other inside the lock"
    log = []

    async def work(name, lock):
        async with lock:
            log.append(name)
            await asyncio.sleep(0.05)
            log.append(name)

    async def main():
        locks = Client(url)
        async with locks.lock(fence):
            tasks = [asyncio.create_task(work(name, locks.lock(fence))) for name in "ab"]
            await asyncio.sleep(0.1)
            assert log == []
        await asyncio.gather(*tasks)

    asyncio.run(main())
    assert log in (list("aabb"), list("bbaa"))


def test_generator_that_is_left_early(url, fence, sql):
    "the event loop closes it in another task, and this one is without the lock again"
    engine = create_async_engine(url.replace("postgres:", "postgresql+asyncpg:"))
    locks = Client(engine)

    async def rows():
        async with locks.lock(fence):
            for number in range(9):
                yield number

    async def write():
        async with engine.begin() as connection:
            await connection.execute(UPDATE)

    async def main():
        async for _ in rows():
            break
        async with locks.lock(fence + "2"):
            await write()
        while sql("select held from fencegate.fences where name = %s", fence):
            await asyncio.sleep(0.02)
        await write()
        assert fencegate.held() == ()
        await engine.dispose()

    asyncio.run(main())


def test_task_that_outlives_the_block(url, fence):
    "its writes are late, unless it acquires the lock itself"
    engine = create_async_engine(url.replace("postgres:", "postgresql+asyncpg:"))
    locks = Client(engine)

    async def write():
        async with engine.begin() as connection:
            await connection.execute(UPDATE)

    async def work(ended):
        await ended.wait()
        with pytest.raises(LeaseLost):
            await write()
        async with locks.lock(fence, fence + "2"):
            await write()
        with pytest.raises(LeaseLost):
            await write()

    async def start(ended):
        async with locks.lock(fence):
            return asyncio.create_task(work(ended))

    async def main():
        ended = asyncio.Event()
        task = await asyncio.create_task(start(ended))
        ended.set()
        await task
        await engine.dispose()

    asyncio.run(main())
