"""`require_lease`: the ways to commit, and what goes on working. test_ways_to_write.py has the statements."""

import inspect
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL
from sqlalchemy.util import await_only
from support import DRIVERS, Sql, make_engine, make_pooled_engine, pay, python, run_blocking

from fencegate import Client, NoLease

pytestmark = pytest.mark.usefixtures("unpaid")
PAY = "update invoice set paid = true where id = 7"
PAID = "select array(select id from invoice where paid order by id)"

Way = Callable[[Any], object]


def result(value: Any) -> Any:
    """Lets one program run with blocking and with async drivers."""
    return await_only(value) if inspect.iscoroutine(value) else value


def execute(connection: Any, *statements: str) -> None:
    for text in statements:
        result((connection if hasattr(connection, "execute") else connection.cursor()).execute(text))


def inside(manager: Any, work: Callable[[], object]) -> None:
    if hasattr(manager, "__enter__"):
        with manager:
            work()
        return
    result(manager.__aenter__())
    try:
        work()
    except Exception as error:
        result(manager.__aexit__(type(error), error, error.__traceback__))
        raise
    result(manager.__aexit__(None, None, None))


def in_block(connection: Any, *name: str) -> None:
    inside(connection.transaction(*name), lambda: execute(connection, PAY))


def commit(connection: Any) -> None:
    execute(connection, PAY)
    result(connection.commit())


def one_phase(connection: Any) -> None:
    result(connection.tpc_begin("test"))
    execute(connection, PAY)
    result(connection.tpc_commit())


IN_SQL: dict[str, Way] = {
    text: lambda c, text=text: execute(c, "begin", PAY, text)
    for text in ("commit", "/* done */ END work;", "commit and chain", "commit; begin")
}
BLOCKS: dict[str, Way] = {
    "block": in_block,
    "nested block": lambda c: inside(c.transaction(), lambda: in_block(c)),
}
METHODS: dict[str, Way] = {"commit()": commit, "tpc_commit()": one_phase}
PSYCOPG: dict[str, Way] = {
    "named block": lambda c: in_block(c, "named"),
    "commit() in a pipeline": lambda c: inside(c.pipeline(), lambda: commit(c)),
    "block in a pipeline": lambda c: inside(c.pipeline(), lambda: in_block(c)),
    "named block in a pipeline": lambda c: inside(c.pipeline(), lambda: in_block(c, "named")),
    "after SQL in a pipeline": lambda c: inside(c.pipeline(), lambda: execute(c, "rollback", PAY, "commit")),
}
COMMITS = {
    "psycopg": IN_SQL | BLOCKS | METHODS | PSYCOPG,
    "psycopg_async": IN_SQL | BLOCKS | METHODS | PSYCOPG,
    "psycopg2": IN_SQL | METHODS | {"with": lambda c: inside(c, lambda: execute(c, PAY))},
    "asyncpg": IN_SQL | BLOCKS,
}


@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "PgBouncer"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_ways_to_commit(driver: str, is_pooled: bool, fence: str, sql: Sql) -> None:
    """After each refusal, the same connection writes under a lease."""

    def program(engine: Any) -> None:
        lease = Client(engine, require_lease=True).lock(fence).acquire()
        with closing(engine.raw_connection()) as checkout, psycopg.connect(URL, autocommit=True) as admin:
            connection = checkout.driver_connection
            for name, way in COMMITS[driver].items():
                for has_lease in (False, True):
                    with nullcontext() if has_lease else pytest.raises(NoLease):
                        (lease.wrap(way) if has_lease else way)(connection)
                    if name in IN_SQL:  # These may leave a transaction open.
                        execute(connection, "rollback")
                        checkout.rollback()
                    assert (
                        admin.execute("update invoice set paid = false where paid").rowcount == has_lease
                    ), name
        assert lease.release()

    run_blocking(make_pooled_engine(driver, False) if is_pooled else make_engine(driver), program)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async"])
def test_write_cannot_be_prepared(driver: str) -> None:
    def program(engine: Any) -> None:
        Client(engine, require_lease=True)
        with closing(engine.raw_connection()) as checkout:
            connection = checkout.driver_connection
            result(connection.tpc_begin("test"))
            execute(connection, PAY)
            with pytest.raises(NoLease):
                result(connection.tpc_prepare())
            with pytest.raises(NoLease):
                execute(connection, PAY, "prepare transaction 'test'")

    run_blocking(make_engine(driver), program)


@pytest.mark.parametrize("driver", DRIVERS)
def test_correct_programs_work(driver: str, fence: str, sql: Sql, caplog: pytest.LogCaptureFixture) -> None:
    def program(engine: Any) -> None:
        locks = Client(engine, require_lease=True)
        for level in ("AUTOCOMMIT", "SERIALIZABLE"):
            with engine.execution_options(isolation_level=level).begin() as connection:
                assert connection.exec_driver_sql("select count(*) from invoice").scalar() == 9
        with engine.begin() as connection, suppress(sa.exc.DBAPIError):  # Its commit is a rollback.
            connection.exec_driver_sql("select 1 / 0")
        with locks.lock(fence), engine.begin() as connection, connection.begin_nested() as savepoint:
            connection.exec_driver_sql(PAY)
            savepoint.rollback()  # This also leaves the fence.
        assert sql(PAID) == []
        lease = locks.lock(fence).acquire()
        with engine.begin() as connection:
            lease.enter(connection)
            connection.exec_driver_sql(PAY)
        assert lease.release()

    run_blocking(make_engine(driver, pool_pre_ping=True), program)
    pay(make_engine(), 8)
    assert sql(PAID) == [7, 8]
    assert "require_lease" not in caplog.text


@pytest.mark.parametrize(
    "text", ["select from invoice for update", f"set local fencegate.token = '1-{'0' * 32}'; {PAY}"]
)
def test_refusal_is_logged(text: str, sql: Sql, caplog: pytest.LogCaptureFixture) -> None:
    engine = make_engine()
    Client(engine, require_lease=True)
    with pytest.raises(NoLease, match=r"lease\.wrap") as refusal, engine.begin() as connection:
        connection.exec_driver_sql(text)
    assert caplog.messages.count(str(refusal.value)) == 1
    assert sql(PAID) == []


def test_warning_shows_the_writer_and_the_way_out(caplog: pytest.LogCaptureFixture) -> None:
    engine = make_engine()
    Client(engine, require_lease=True)
    with ThreadPoolExecutor() as threads:
        threads.submit(pay, engine)
    assert ", in pay\n" in caplog.text
    assert "remove require_lease: writes under a lock stay guarded" in caplog.text


def test_option_applies_to_a_pool_that_has_another_client(sql: Sql) -> None:
    engine = make_engine()
    Client(engine)
    pay(engine, 1)
    worker = engine.execution_options(isolation_level="SERIALIZABLE")
    Client(worker, require_lease=True)
    Client(worker)
    with pytest.raises(NoLease):
        pay(worker, 2)
    assert sql(PAID) == [1]


def test_option_needs_a_pool_and_a_boolean() -> None:
    with pytest.raises(TypeError, match="needs a pool"):
        Client(URL, require_lease=True)
    with pytest.raises(TypeError, match="True or False"):
        Client(make_engine(), require_lease="false")


@pytest.mark.parametrize(
    ("driver", "is_older"), [("psycopg", False), ("psycopg2", False), ("psycopg2", True)]
)
def test_django_runs_no_hook_of_a_refused_commit(driver: str, is_older: bool, fence: str, sql: Sql) -> None:
    program = f"""
import contextlib, sys
if {driver == "psycopg2"}:
    sys.modules["psycopg"] = None  # Django prefers it.
import django.conf, fencegate
from django.db import connection, transaction
options = {psycopg.conninfo.conninfo_to_dict(os.environ["PGBOUNCER_URL"])!r}
database = dict(ENGINE="django.db.backends.postgresql", NAME=options.pop("dbname"), OPTIONS=options)
django.conf.settings.configure(DATABASES=dict(default=database))
if {is_older}:
    connection.ensure_connection()
locks = fencegate.Client(connection, require_lease=True)
def pay(number):
    connection.cursor().execute("update invoice set paid = true where id = %s", [number])
    transaction.on_commit(lambda: print(number))
for way in (pay, transaction.atomic(pay)):
    with contextlib.suppress(fencegate.NoLease):
        way(1)
with locks.lock({fence!r}):
    transaction.atomic(pay)(2)
"""
    assert (python(program).communicate()[0], sql(PAID)) == ("2\n", [2])
