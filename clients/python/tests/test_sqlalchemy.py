import asyncio
import os
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from conftest import eventually
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, declarative_base, sessionmaker

from fencegate import Client, LeaseLost

Base = declarative_base()
IS_VERSION_2 = not sa.__version__.startswith("1.")
OPTIONS = {} if IS_VERSION_2 else {"future": True}
DRIVERS = ["postgresql+psycopg2", "postgresql+psycopg"] if IS_VERSION_2 else ["postgresql+psycopg2"]
ASYNC_DRIVERS = ["postgresql+asyncpg", "postgresql+psycopg"] if IS_VERSION_2 else ["postgresql+asyncpg"]


class Invoice(Base):
    __tablename__ = "invoice"
    id = sa.Column(sa.Integer, primary_key=True)
    paid = sa.Column(sa.Boolean)


class Billed(Base):
    __tablename__ = "billed"
    id = sa.Column(sa.Integer, primary_key=True)
    paid = sa.Column(sa.Boolean)


@pytest.fixture(params=DRIVERS)
def engine(request, url):
    "its pool has one connection"
    engine = sa.create_engine(url.replace("postgres:", request.param + ":"), pool_size=1, max_overflow=0, pool_timeout=5, **OPTIONS)
    yield engine
    engine.dispose()


UPDATE = sa.text("update invoice set paid = true")


def test_transactions_are_guarded(engine, fence, steal):
    locks, Sessions = Client(engine), sessionmaker(engine)
    with locks.lock("billed", fence):
        for number in (7, 8):
            with Sessions.begin() as session:
                session.get(Billed, number).paid = True
    with pytest.raises(LeaseLost), locks.lock(fence), Sessions.begin() as session:
        steal(fence)
        session.get(Invoice, 7)
    with Sessions.begin() as session:
        session.get(Invoice, 7)  # Without a lock it is as before.


def test_exhausted_pool(engine, fence):
    with Client(engine).lock(fence, ttl=9) as lease, engine.begin() as connection:
        connection.execute(UPDATE)
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)


def test_transaction_from_before_the_lock(engine, fence, steal):
    "it is guarded from the first statement in the lock, and has to end there"
    locks = Client(engine)
    with engine.connect() as connection:
        connection.execute(sa.text("select 1"))
        with locks.lock(fence):
            connection.execute(UPDATE)
            connection.commit()
        connection.execute(sa.text("select 1"))
        with pytest.raises(LeaseLost), locks.lock(fence):
            steal(fence)
            connection.execute(UPDATE)


def test_release_before_the_commit_is_refused(engine, fence):
    locks = Client(engine)
    with engine.connect() as connection:
        with pytest.raises(RuntimeError, match="commit before"), locks.lock(fence, ttl=1):
            connection.execute(UPDATE)
        connection.commit()
    with locks.lock(fence):
        pass


def test_savepoints(engine, fence, steal):
    "a rollback to a savepoint gives up what was entered after it"
    with Client(engine).lock("billed"), Session(engine) as session, session.begin():
        with session.begin_nested() as savepoint:
            session.get(Billed, 7).paid = True
            session.flush()
            savepoint.rollback()
        session.get(Billed, 8).paid = False
    with engine.connect() as connection, connection.begin():
        connection.execute(sa.text("select 1"))
        savepoint = connection.begin_nested()
        with pytest.raises(RuntimeError, match="commit before"), Client(engine).lock("billed") as lease:
            connection.execute(sa.text("update billed set paid = true"))
            savepoint.rollback()
            connection.execute(sa.text("update billed set paid = true"))
    assert lease.release()


def test_enter(engine, url, fence):
    with Client(url).lock(fence) as lease:
        with engine.begin() as connection:
            lease.enter(connection)
        with Session(engine) as session, session.begin():
            lease.enter(session)
            with session.begin_nested(), pytest.raises(RuntimeError, match="savepoint"):
                lease.enter(session)


@pytest.mark.parametrize("driver", ASYNC_DRIVERS)
def test_async_engine(url, fence, steal, driver):
    engine = create_async_engine(url.replace("postgres:", driver + ":"), pool_size=1, max_overflow=0)
    locks = Client(engine)

    async def main():
        async with locks.lock("billed", ttl=9) as lease:
            async with engine.begin() as connection:
                await connection.execute(sa.text("update billed set paid = true"))
                first = lease._grant.deadline
                eventually(lambda: lease._grant.deadline > first)  # It blocks the loop.
            async with engine.begin() as connection:
                await lease.enter(connection)
        with pytest.raises(LeaseLost):
            async with locks.lock(fence):
                steal(fence)
                async with engine.begin() as connection:
                    await connection.execute(UPDATE)
        await engine.dispose()

    asyncio.run(main())


@pytest.mark.parametrize("driver", [DRIVERS[0], ASYNC_DRIVERS[0]])
def test_fork(url, fence, driver):
    url = url.replace("postgres:", driver + ":")
    locks = Client(create_async_engine(url) if driver == ASYNC_DRIVERS[0] else sa.create_engine(url, **OPTIONS))
    with locks.lock(fence, ttl=9) as lease:
        child = os.fork()
        if child == 0:
            try:
                with locks.lock(fence + "child", wait=0):
                    pass
                os._exit(0)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)


def test_threads_of_the_block_can_write_a_protected_table(engine):
    def write():
        with engine.begin() as connection:
            return connection.execute(sa.text("update billed set paid = true where id = 1")).rowcount

    with Client(engine).lock("billed"), ThreadPoolExecutor() as pool:
        assert pool.submit(write).result() == 1
