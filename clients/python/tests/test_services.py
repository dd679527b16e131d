"""PgBouncer in transaction mode, Redis, Celery, and a network that loses answers."""

import asyncio
import os
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import celery
import psycopg
import pytest
import redis
import redis.asyncio
import sqlalchemy as sa
from conftest import eventually
from sqlalchemy.ext.asyncio import create_async_engine
from support import Network

import fencegate
from fencegate import Client, LeaseLost


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "postgresql+asyncpg"])
def test_engine_behind_pgbouncer(fence, driver):
    url = os.environ["PGBOUNCER_URL"].replace("postgres:", driver + ":")
    if driver == "postgresql+psycopg":
        engine = sa.create_engine(url)
    else:
        names = {"prepared_statement_name_func": lambda: f"__asyncpg_{uuid.uuid4()}__"}
        engine = create_async_engine(url, poolclass=sa.pool.NullPool, connect_args=names)

    def work(client):
        for _ in range(10):
            with client.lock(fence):
                time.sleep(0.005)

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, [Client(engine) for _ in range(4)]))


def test_lost_answers(url, fence, sql):
    proxy = Network(url)
    locks = Client(proxy.url)
    with locks.lock(fence + "0"):
        proxy.loses_answer_to = b"acquire"
        with locks.lock(fence, wait=0) as lease:
            assert proxy.loses_answer_to is None
            number = sql("select number from fencegate.fences where name = %s", fence)
            assert lease.token.number == number
            proxy.loses_answer_to = b"renew"
            lease._renew_after_restart()
            lease.check()
            proxy.loses_answer_to = b"release"
        # The first request has released the lock, the second one found none: it was not lost.
        assert proxy.loses_answer_to is None
    assert not sql("select held from fencegate.fences where name = %s", fence)


def test_take(url, fence):
    "the holder of an expired Redis lock cannot write any more"
    server, locks = redis.Redis.from_url(os.environ["REDIS_URL"]), Client(url)
    first = server.lock(fence, timeout=2)
    first.acquire()
    with pytest.raises(LeaseLost), locks.take(fence, renew=first.reacquire) as stale:
        with psycopg.connect(url) as connection:
            stale.enter(connection)
        eventually(lambda: not first.owned())
        with server.lock(fence, timeout=60) as lock, locks.take(fence, renew=lock.reacquire) as lease, psycopg.connect(url) as connection:
            lease.enter(connection)
        with psycopg.connect(url) as connection:
            stale.enter(connection)
    with pytest.raises(redis.exceptions.LockNotOwnedError), locks.take(fence, renew=first.reacquire):
        pass


def test_take_after_a_restart_of_postgres(url, fence, restart_postgres):
    lock = redis.Redis.from_url(os.environ["REDIS_URL"]).lock(fence, timeout=60)
    with lock, Client(url).take(fence, renew=lock.reacquire) as lease:
        restart_postgres()
        with psycopg.connect(url) as connection:
            lease.enter(connection)


def test_take_async(url, fence):
    async def main():
        server, locks = redis.asyncio.Redis.from_url(os.environ["REDIS_URL"]), Client(url)
        async with server.lock(fence, timeout=60) as lock, locks.take(fence, renew=lock.reacquire) as lease:
            async with await psycopg.AsyncConnection.connect(url) as connection:
                await lease.enter(connection)
        await server.connection_pool.disconnect()

    asyncio.run(main())


def test_check_of_a_taken_lease_fails_right_after_a_takeover(url, fence, sql):
    with pytest.raises(LeaseLost), Client(url).take(fence, number=1) as lease:
        lease.check()
        sql("select fencegate.take(%s)", fence)
        with pytest.raises(LeaseLost):
            lease.check()


def test_takeover_cancels_only_the_async_block_of_its_fence(url, fence, sql):
    async def main():
        locks = Client(url)
        async with locks.take(fence + "-kept", number=1) as kept:
            # As after a restart of Postgres. The poll may neither renew this token nor give it up.
            sql("update fencegate.current_token set server_run = 'earlier' where name = %s returning 1", kept.name)
            with pytest.raises(LeaseLost):
                async with locks.take(fence, number=1):
                    sql("select fencegate.take(%s)", fence)
                    await asyncio.sleep(60)
                    pytest.fail("the block was not cancelled")
            assert not kept.lost
            assert sql("select server_run from fencegate.current_token where name = %s", kept.name) == "earlier"

    asyncio.run(main())


def test_celery(url, fence, steal, sql):
    "a task that loses its lock runs again"
    app, locks, runs = celery.Celery(broker="memory://", backend="cache+memory://"), Client(url), []
    app.conf.update(task_always_eager=True)

    @app.task(autoretry_for=(fencegate.LeaseLost, fencegate.LockHeld), default_retry_delay=0, max_retries=3)
    @locks.lock(fence + ":{customer}", wait=0)
    def bill(customer):
        runs.append(customer)
        (lease,) = fencegate.held()
        if len(runs) == 1:
            steal(lease.name)
            sql("select fencegate.force_release(%s)", lease.name)
        with psycopg.connect(url) as connection:
            lease.enter(connection)
        return "done"

    assert bill.delay("anna").get() == "done"
    assert runs == ["anna"] * 2


def test_unanswered_request_of_another_thread_is_no_holder(url: str, fence: str) -> None:
    proxy = Network(url)
    locks = Client(proxy.url)

    def lock(wait: float) -> None:
        with locks.lock(fence, wait=wait):
            pass

    lock(0)
    proxy.goes_silent_at = b"acquire"
    with ThreadPoolExecutor() as threads:
        first = threads.submit(lock, 60)
        eventually(lambda: proxy.silent)
        lock(0)
        proxy.go_down(0)
        first.result()
