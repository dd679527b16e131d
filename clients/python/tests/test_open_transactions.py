"""A block may end while a transaction is open. fencegate neither commits it nor rolls it back."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import asyncpg
import flask
import flask_sqlalchemy
import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only
from support import DRIVERS, make_engine, pay, run_blocking
from test_sqlalchemy import Invoice

from fencegate import Client, LeaseLost, LockHeld, unguarded

pytestmark = pytest.mark.usefixtures("unpaid")
HELD = "select held from fencegate.fences where name = %s"
OUTCOMES = "select array_agg(outcome order by number) from fencegate.history where fence = %s"
PAID = "select array_agg(id order by id) from invoice where paid"


@pytest.fixture(params=["psycopg", "psycopg2"])
def engine(request):
    engine = make_engine(request.param)
    yield engine
    engine.dispose()


def test_view_of_flask_reads_after_its_commit(fence, sql):
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = URL.replace("postgres:", "postgresql+psycopg2:")
    database = flask_sqlalchemy.SQLAlchemy(app)
    with app.app_context():
        locks = Client(database.engine)

    @app.post("/<int:number>")
    def view(number):
        with locks.lock(fence, ttl=600, wait=0):
            invoice = database.session.get(Invoice, number)
            invoice.paid = True
            database.session.commit()
            return {"paid": invoice.paid}

    assert [app.test_client().post(f"/{number}").json for number in (1, 2)] == [{"paid": True}] * 2
    eventually(lambda: not sql(HELD, fence))
    assert sql(PAID) == [1, 2]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
def test_async_session_reads_after_its_commit(fence, sql, driver):
    engine = make_engine(driver)

    async def main():
        async with AsyncSession(engine) as session:
            for number in (1, 2):
                async with Client(engine).lock(fence, ttl=600, wait=0):
                    invoice = await session.get(Invoice, number)
                    invoice.paid = True
                    await session.commit()
                    await session.refresh(invoice)
        await engine.dispose()

    asyncio.run(main())
    eventually(lambda: not sql(HELD, fence))
    assert sql(PAID) == [1, 2]


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_reading_transaction_goes_on_and_keeps_rivals_out(engine, fence, sql, isolation):
    with engine.connect().execution_options(isolation_level=isolation) as connection:
        with Client(engine).lock(fence, ttl=600) as lease:
            connection.exec_driver_sql("set local app.tenant = 'anna'")
            connection.exec_driver_sql("select from invoice where id = 2 for update")
        assert lease.lost
        with pytest.raises(LockHeld):
            Client(URL).lock(fence, wait=0).acquire()
        assert connection.exec_driver_sql("show app.tenant").scalar() == "anna"
        connection.exec_driver_sql("update invoice set paid = true where id = 1")
        connection.commit()
    eventually(lambda: not sql(HELD, fence))
    assert sql(PAID) == [1]


@pytest.mark.parametrize(
    "write",
    [
        "update invoice set paid = true",
        "select lo_from_bytea(0, 'new')",
        "create table forgotten ()",
        "create role forgotten",
    ],
)
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_forgotten_commit_is_an_error_and_a_failure(fence, sql, write, isolation):
    engine = make_engine(isolation_level=isolation)
    with engine.connect() as connection, pytest.raises(RuntimeError, match="commit before you release"):
        Client(engine).once(fence, 600, lambda: connection.exec_driver_sql(write), ttl=600)
    eventually(lambda: sql(OUTCOMES, fence) == ["failed"])


def write_and_get_disconnected(connection, sql):
    write = "update invoice set paid = true where id = 1 returning pg_backend_pid()"
    sql("select pg_terminate_backend(%s, 60000)", connection.exec_driver_sql(write).scalar())


@pytest.mark.parametrize("driver", DRIVERS)
def test_job_fails_if_the_server_has_rolled_its_open_write_back(fence, sql, driver):
    def program(engine):
        def work():
            write_and_get_disconnected(connection, sql)
            while driver == "asyncpg" and not connection.connection.driver_connection.is_closed():
                await_only(asyncio.sleep(0))

        locks, connection = Client(engine), engine.connect()
        with pytest.raises(RuntimeError, match="left a transaction open"):
            locks.once_for(fence, "2026-12-01", work)
        connection.invalidate()

    run_blocking(make_engine(driver), program)
    assert (sql(OUTCOMES, fence), sql(PAID)) == (["failed"], None)


def test_block_fails_if_the_server_has_rolled_its_open_write_back(engine, fence, sql):
    locks, connection = Client(engine), engine.connect()
    with pytest.raises(RuntimeError, match="left a transaction open"), locks.lock(fence, ttl=600):
        write_and_get_disconnected(connection, sql)
    connection.invalidate()
    assert (sql(OUTCOMES, fence), sql(PAID)) == (["failed"], None)


def test_block_releases_if_its_connection_is_closed_while_it_ends(fence, sql):
    class ClosedByAnotherThread(psycopg.Connection):
        def fileno(self):
            self.close()
            return super().fileno()

    connection = ClosedByAnotherThread.connect(URL)
    with Client(URL).lock(fence, ttl=600) as lease:
        lease.enter(connection)
    assert connection.closed
    eventually(lambda: not sql(HELD, fence))


def test_block_may_end_before_the_rollback_of_a_failed_transaction(engine, fence, sql):
    locks = Client(engine)
    with engine.connect() as connection, locks.lock(fence, ttl=600), pytest.raises(sa.exc.DataError):
        connection.exec_driver_sql("select 1/0")
    eventually(lambda: not sql(HELD, fence))


def test_job_fails_if_its_open_write_times_out_while_it_ends(fence, sql):
    def work(lease):
        lease.enter(connection)
        connection.execute("update invoice set paid = true; set idle_in_transaction_session_timeout = 250")

    with closing(psycopg.connect(URL)) as connection, pytest.raises(RuntimeError, match="open"):
        Client(URL).once_for(fence, "2026-12-01", work)
    eventually(lambda: sql(OUTCOMES, fence) == ["failed"])


def test_job_fails_if_an_error_has_aborted_its_open_write(engine, fence, sql):
    def work():
        connection.exec_driver_sql("update invoice set paid = true")
        with pytest.raises(sa.exc.DataError):
            connection.exec_driver_sql("select 1/0")

    locks = Client(engine)
    with engine.connect() as connection, pytest.raises(RuntimeError, match="left a transaction open"):
        locks.once(fence, 600, work)
    assert (sql(OUTCOMES, fence), sql(PAID)) == (["failed"], None)


@pytest.mark.parametrize("driver", DRIVERS)
def test_job_succeeds_if_it_retries_a_broken_transaction(fence, sql, driver):
    broken = []  # Keeps it from the garbage collector.

    def work(engine):
        with pytest.raises(sa.exc.DBAPIError), engine.begin() as connection:
            broken.append(connection.connection.driver_connection)
            write_and_get_disconnected(connection, sql)
        pay(engine)

    run_blocking(
        make_engine(driver), lambda own: Client(own).once_for(fence, "2026-12-01", lambda: work(own))
    )
    assert (sql(OUTCOMES, fence), sql(PAID)) == (["released"], [7])


def test_job_succeeds_if_it_retries_on_a_connection_of_asyncpg_without_a_guard(fence, sql):
    async def main():
        first, second = await asyncpg.connect(URL), await asyncpg.connect(URL)

        async def work(lease):
            with pytest.raises((asyncpg.InterfaceError, asyncpg.PostgresError)):
                async with first.transaction():
                    await lease.enter(first)
                    await first.execute("select pg_terminate_backend(pg_backend_pid())")
            async with second.transaction():
                await lease.enter(second)
            await second.close()

        return await Client(URL).once_for(fence, "2026-12-01", work)

    assert asyncio.run(main()).ran


def test_job_is_not_blamed_for_a_later_transaction_on_its_connection(engine, fence):
    def work():
        pay(engine)
        connection = engine.connect()
        with unguarded(), pytest.raises(sa.exc.DataError):
            connection.exec_driver_sql("select 1/0")
        return connection

    Client(engine).once_for(fence, "2026-12-01", work).value.close()


@pytest.mark.parametrize("limit", [None, 1])
def test_one_session_locks_again_and_again(engine, fence, sql, limit):
    locks = Client(engine)
    with Session(engine) as session:
        for number in (1, 2, 3):
            with locks.lock(fence, ttl=600, wait=0, limit=limit) as lease:
                invoice = session.get(Invoice, number)
                invoice.paid = True
                session.commit()
                assert invoice.paid and not lease.lost
    eventually(lambda: not sql(HELD, lease.name))
    assert sql(PAID) == [1, 2, 3]


def test_work_of_an_ended_block_does_not_write_under_the_next_one(fence, sql):
    engine = sa.create_engine(URL.replace("postgres:", "postgresql+psycopg:"))
    locks = Client(engine)
    with engine.connect() as connection, ThreadPoolExecutor() as threads:
        with locks.lock(fence) as first:
            connection.exec_driver_sql("select 1")
            late = first.wrap(pay)
        with locks.lock(fence) as second:
            assert second.token == first.token
            with pytest.raises(LeaseLost, match="was released"):
                threads.submit(late, engine).result()
    assert sql(PAID) is None


def test_own_open_transaction_is_named_where_the_lease_cannot_go_on(engine, fence):
    locks = Client(engine)
    with engine.connect() as connection:
        with locks.lock(fence, ttl=600):
            connection.exec_driver_sql("select 1")
        with pytest.raises(LockHeld, match="a transaction of its last block is open"):
            locks.lock(fence, fence + "2").acquire(guard=False)
        with ThreadPoolExecutor() as threads, pytest.raises(LockHeld, match="another client"):
            threads.submit(locks.lock(fence, wait=0).acquire, guard=False).result()
        connection.exec_driver_sql("update invoice set paid = true")
        with pytest.raises(LockHeld, match="a transaction of its last block is open"):
            locks.lock(fence, wait=0).acquire(guard=False)
        connection.commit()
    with locks.lock(fence, fence + "2", wait=0):
        pass


def test_forgotten_reader_keeps_the_lock_only_for_its_ttl(fence, sql, caplog):
    with psycopg.connect(URL) as connection:
        with Client(URL).lock(fence, ttl=1) as lease:
            lease.enter(connection)
        eventually(lambda: "the next holder will disconnect it" in caplog.text)
        eventually(lambda: sql("select fencegate.acquire(%s)", fence))
        with pytest.raises(psycopg.OperationalError):
            connection.execute("update invoice set paid = true")
