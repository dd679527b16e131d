"""A transaction that the server has rolled back fails the work only if the client has seen it write."""

import asyncio
import io
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import asyncpg
import psycopg
import psycopg2.extensions
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from django.db import transaction
from support import DRIVERS, Sql, make_engine, run_blocking
from test_django import Invoice
from test_django import connection as django_connection

from fencegate import Client, Lease, OpenTransaction
from fencegate._service import uncommitted

WRITE = "update invoice set paid = true where id = 1"
DONE = "select fencegate.done_for(%s) is not null"
TERMINATE = "select pg_terminate_backend(%s, 60000)"

# The statements of a job, and whether it succeeds. COMMIT and ROLLBACK are calls of the library.
JOBS = {
    WRITE: False,
    f"with one as (select) {WRITE}": False,
    "create table forgotten ()": False,
    "select from invoice for update": True,
    f"{WRITE} and false": True,
    f"{WRITE} | COMMIT": True,
    f"{WRITE} | ROLLBACK": True,
    f"{WRITE} | commit and chain": True,
    f'select | savepoint A | {WRITE} | rollback to savepoint "a" | release a': True,
    f'{WRITE} | savepoint A | rollback to "a" | rollback work to a;': False,
    f"savepoint a | {WRITE} | release a": False,
    f"savepoint a | {WRITE} | savepoint a | release a | rollback to a": True,
}


@pytest.fixture(autouse=True)
def no_wait_for_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uncommitted, "COMMIT_TIMEOUT", 0)


def succeeds(locks: Client, fence: str, work: Callable[..., object], sql: Sql) -> bool:
    has_run = False
    with suppress(OpenTransaction):
        has_run = locks.once_for(fence, 0, work).ran
    assert sql(DONE, fence) == has_run
    return has_run


@pytest.mark.parametrize("is_aborted", [False, True], ids=["disconnected", "aborted"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_guarded_engine(driver: str, is_aborted: bool, fence: str, sql: Sql) -> None:
    def run(engine: Any, name: str, job: str) -> bool:
        def work(lease: Lease) -> None:
            lease.enter(reader)  # Postgres sees only this transaction.
            for step in job.split(" | "):
                getattr(connection, step.lower())() if step.isupper() else connection.exec_driver_sql(step)
            if is_aborted:
                with pytest.raises(sa.exc.DBAPIError):
                    connection.exec_driver_sql("insert into invoice values (1)")
            else:
                sql(TERMINATE, connection.exec_driver_sql("select pg_backend_pid()").scalar())

        locks = Client(engine)
        with engine.connect() as connection, reader.transaction():
            has_run = succeeds(locks, name, work, sql)
            if not is_aborted:
                connection.invalidate()
        return has_run

    def program(engine: Any) -> None:
        assert {job: run(engine, f"{fence}:{index}", job) for index, job in enumerate(JOBS)} == JOBS

    with psycopg.connect(URL) as reader:
        run_blocking(make_engine(driver), program)


@pytest.mark.parametrize("rolls_back", [False, True])
def test_django(rolls_back: bool, fence: str, sql: Sql, caplog: pytest.LogCaptureFixture) -> None:
    def work() -> None:
        transaction.set_autocommit(False)
        with transaction.atomic():
            Invoice.objects.filter(id=1).update(paid=True)
            transaction.set_rollback(rolls_back)
        sql(TERMINATE, django_connection.connection.info.backend_pid)

    django_connection.close()  # An earlier test may have restarted Postgres.
    with closing(django_connection):
        assert succeeds(Client(django_connection), fence, work, sql) == rolls_back
    assert ("The client saw no write" in caplog.text) == rolls_back


def write_in_a_block_that_rolls_back(connection: Any) -> None:
    with connection.transaction(force_rollback=True):
        connection.execute(WRITE)


def write_before_a_block_that_rolls_back(connection: Any) -> None:
    connection.execute(WRITE)
    with connection.transaction():
        raise psycopg.Rollback


def commit_before_a_block(connection: Any) -> None:
    connection.execute(WRITE)
    connection.commit()
    psycopg.Transaction(connection).__enter__()


def commit_in_a_script_that_fails(connection: Any) -> None:
    connection.execute(WRITE)
    with pytest.raises(psycopg.DataError):
        connection.execute("commit; begin; select 1/0")


def copy_in(connection: Any) -> None:
    with connection.cursor().copy("copy invoice (id) from stdin") as copy:
        copy.write_row([100])


def copy_out(connection: Any) -> None:
    with connection.cursor().copy("copy (select id from invoice) to stdout") as copy:
        list(copy)


def execute_many(connection: Any) -> None:
    connection.cursor().executemany("delete from invoice where id = %s", [[1], [100]])


def commit_before_an_unobserved_read(connection: Any) -> None:
    connection.cursor().execute(WRITE)
    connection.commit()
    psycopg2.extensions.cursor(connection).execute("select 1")


class OwnConnection(psycopg2.extensions.connection):
    pass


@pytest.mark.parametrize(
    ("connect", "steps", "is_success"),
    [
        (psycopg.connect, write_in_a_block_that_rolls_back, True),
        (psycopg.connect, write_before_a_block_that_rolls_back, False),
        (psycopg.connect, commit_before_a_block, True),
        (psycopg.connect, commit_in_a_script_that_fails, True),
        (psycopg.connect, copy_in, False),
        (psycopg.connect, copy_out, True),
        (psycopg.connect, execute_many, False),
        (psycopg2.connect, commit_before_an_unobserved_read, True),
        (OwnConnection, commit_before_an_unobserved_read, True),
        (OwnConnection, execute_many, False),
        (OwnConnection, lambda own: own.cursor().copy_from(io.StringIO("100\tt"), "invoice"), False),
        (OwnConnection, lambda own: own.cursor().copy_to(io.StringIO(), "invoice"), True),
    ],
)
def test_connection_without_a_guard(connect: Any, steps: Any, is_success: bool, fence: str, sql: Sql) -> None:
    def work(lease: Lease) -> None:
        lease.enter(connection)
        steps(connection)
        sql(TERMINATE, connection.info.backend_pid)

    with closing(connect(URL)) as connection:
        assert succeeds(Client(URL), fence, work, sql) == is_success


@pytest.mark.parametrize(
    ("method", "statement", "rolls_back", "is_success"),
    [
        ("execute", WRITE, False, False),
        ("execute", WRITE, True, True),
        ("fetchval", f"{WRITE} returning 0", False, False),
        ("fetch", f"{WRITE} and false returning id", False, True),
        ("fetchval", "select 'UPDATE 1'", False, True),
    ],
)
def test_asyncpg_without_a_guard(
    method: str, statement: str, rolls_back: bool, is_success: bool, fence: str, sql: Sql
) -> None:
    async def work(lease: Lease) -> object:
        connection = await asyncpg.connect(URL)
        await (own := connection.transaction()).start()
        await lease.enter(connection)
        await getattr(connection, method)(statement)
        sql(TERMINATE, connection.get_server_pid())
        while not connection.is_closed():
            await asyncio.sleep(0)
        if rolls_back:
            with pytest.raises(asyncpg.InterfaceError):
                await own.rollback()
        return connection

    with suppress(OpenTransaction):
        asyncio.run(Client(URL).once_for(fence, 0, work))
    assert sql(DONE, fence) == is_success


def test_postgres_judges_a_transaction_that_is_still_open(fence: str, sql: Sql) -> None:
    def work(lease: Lease) -> None:
        lease.enter(connection)
        connection.execute("create table if not exists invoice ()")

    with psycopg.connect(URL) as connection:
        assert succeeds(Client(URL), fence, work, sql)


@pytest.mark.parametrize("setting", ["idle_in_transaction_session_timeout", "idle_session_timeout"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_idle_timeout_fires_under_a_lock(driver: str, setting: str, fence: str, sql: Sql) -> None:
    def program(engine: Any) -> None:
        with Client(engine).lock(fence), engine.connect() as connection:
            process = connection.exec_driver_sql("select pg_backend_pid()").scalar()
            with suppress(sa.exc.DBAPIError):  # On a busy machine, the timeout may fire early.
                connection.exec_driver_sql(f"set {setting} = 300")
                connection.commit()
                connection.exec_driver_sql("select pg_sleep(0.1)")
            eventually(lambda: not sql("select count(*) from pg_stat_activity where pid = %s", process), 20)
            connection.invalidate()

    run_blocking(make_engine(driver, autocommit=setting == "idle_session_timeout"), program)
