"""Procedures and scripts behind a pooler, where no session can enter a fence."""

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from sqlalchemy.util import await_only
from support import DRIVERS, Sql, Steal, make_pooled_engine, run_blocking

from fencegate import Client, Error, LeaseLost, unguarded

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array(select id from invoice where paid order by id)"
PAY = "update invoice set paid = true where id = 1"
WAIT = "select pg_advisory_xact_lock(7)"
IS_WAITING = "select exists (select from pg_locks where locktype = 'advisory' and not granted)"

GO_ON_AFTER_AN_ENDING = [
    f"do $$ begin commit; {PAY}; end $$",
    f"begin; {PAY}; commit; begin; {PAY}; commit",
    f"select 1; rollback; {PAY}",
    f"select ';--', $a$ ' $a$, e'\\''; /* ; */ commit; {PAY}",
]
HAVE_ONE_TRANSACTION = [
    f"begin; {WAIT}; {PAY}; commit",
    f"{WAIT}; {PAY}; commit",
    f"begin isolation level repeatable read; {WAIT}; {PAY}; commit",
    f"begin; set transaction isolation level serializable; {WAIT}; {PAY}; commit",
    f"begin; savepoint trial; select 1; rollback to trial; {WAIT}; {PAY}; commit",
    f"begin; {WAIT}; {PAY}; commit; analyze invoice",
    f"begin; {WAIT}; {PAY} | commit",
]


def send(connection: sa.Connection, texts: str) -> None:
    """` | ` separates the calls. With asyncpg, only the driver's own `execute` takes a script."""
    for text in texts.split(" | "):
        if connection.dialect.driver == "asyncpg":
            driver: Any = connection.connection.driver_connection
            await_only(driver.execute(text))
        else:
            connection.exec_driver_sql(text)


def run_pooled(driver: str, program: Callable[[Client, sa.Engine], None], *, autocommit: bool = True) -> None:
    run_blocking(make_pooled_engine(driver, autocommit), lambda engine: program(Client(engine), engine))


@pytest.mark.parametrize("driver", DRIVERS)
def test_statement_that_goes_on_after_a_commit_is_rejected(driver: str, fence: str, sql: Sql) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with locks.lock(fence), engine.connect() as connection:
            for text in GO_ON_AFTER_AN_ENDING:
                with pytest.raises(Error, match=r"goes on after a commit.*behind a pooler"):
                    send(connection, text)
            assert sql(PAID) == []
            with unguarded():
                send(connection, GO_ON_AFTER_AN_ENDING[0])

    run_pooled(driver, program)
    assert sql(PAID) == [1]


def test_script_that_commits_the_drivers_transaction_and_goes_on_is_rejected(fence: str, sql: Sql) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with locks.lock(fence), engine.connect() as connection, pytest.raises(Error, match="after a commit"):
            send(connection, f"select 1 | commit; {PAY}")

    run_pooled("psycopg", program, autocommit=False)
    assert sql(PAID) == []


@pytest.mark.parametrize("driver", DRIVERS)
def test_script_with_one_transaction_runs_without_a_warning(
    driver: str, fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with locks.lock(fence), engine.connect() as connection:
            for text in HAVE_ONE_TRANSACTION:
                send(connection, text)
                assert sql(PAID) == [1], text
                sql("update invoice set paid = false")
            send(connection, f"begin; {PAY} | rollback")

    run_pooled(driver, program)
    assert (sql(PAID), "only at the start" in caplog.text) == ([], False)


@contextlib.contextmanager
def taking_over_during_wait(fence: str, sql: Sql, steal: Steal) -> Iterator[None]:
    def take_over() -> None:
        with blocker:
            eventually(lambda: sql(IS_WAITING))
            steal(fence)

    blocker = psycopg.connect(URL)
    blocker.execute(WAIT)
    with ThreadPoolExecutor() as threads:
        takeover = threads.submit(take_over)
        yield
        takeover.result()


@pytest.mark.parametrize("text", HAVE_ONE_TRANSACTION)
def test_takeover_ends_a_script_with_one_transaction(text: str, fence: str, sql: Sql, steal: Steal) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with pytest.raises(Error), locks.lock(fence), engine.connect() as connection:
            send(connection, text)

    with taking_over_during_wait(fence, sql, steal):
        run_pooled("psycopg", program)
    assert sql(PAID) == []


def test_failed_script_leaves_its_own_transaction_aborted(fence: str) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with locks.lock(fence), engine.connect() as connection:
            with pytest.raises(sa.exc.DataError):
                send(connection, "begin; select 1/0; commit")
            with pytest.raises(sa.exc.InternalError, match="transaction is aborted"):
                send(connection, "select 1")
            send(connection, "rollback")

    run_pooled("psycopg", program)


@pytest.mark.parametrize("driver", DRIVERS)
def test_procedure_that_gets_the_token_runs_until_a_takeover(
    driver: str, fence: str, sql: Sql, steal: Steal
) -> None:
    sql("""create or replace procedure pay_later(fence text, token text, number int) language plpgsql as $$
           begin
               commit;
               perform fencegate.enter(fence, token);
               update invoice set paid = true where id = number;
           end $$""")
    call = sa.text("call pay_later(:fence, :token, :number)")

    def program(locks: Client, engine: sa.Engine) -> None:
        with pytest.raises(LeaseLost), locks.lock(fence) as lease, engine.connect() as connection:
            connection.execute(call, {"fence": fence, "token": lease.token, "number": 1})
            steal(fence)
            connection.execute(call, {"fence": fence, "token": lease.token, "number": 2})

    run_pooled(driver, program)
    assert sql(PAID) == [1]


def test_procedure_without_a_commit_runs_in_a_pipeline(fence: str, sql: Sql) -> None:
    def program(locks: Client, engine: sa.Engine) -> None:
        with locks.lock(fence), engine.connect() as connection:
            driver: Any = connection.connection.driver_connection
            with driver.pipeline():
                driver.execute(f"do $$ begin {PAY}; end $$")

    run_pooled("psycopg", program)
    assert sql(PAID) == [1]
