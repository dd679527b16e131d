"""A correct program sees the same in a held lock as without fencegate: results, errors, notices and rows."""

import asyncio
import contextlib
import logging
import signal
import threading

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from sqlalchemy.util import await_only, greenlet_spawn
from support import DRIVERS, describe, make_engine, make_pooled_engine

from fencegate import Client

# SQLAlchemy logs the notices of the server here.
DIALECT_LOG = "sqlalchemy.dialects.postgresql"
TABLES = """
    drop table if exists item, part;
    create table item (id int primary key, name text);
    create table part (item int references item deferrable initially deferred);
    insert into item values (1, 'one');
    create or replace function warn() returns int language plpgsql
        as $$ begin raise notice 'seen'; return 1; end $$"""
ROWS = "select array(select item::text from item order by id) || array(select item::text from part)"

# They run one after the other on one connection, each in a transaction of its own.
STATEMENTS = [
    "select * from item",
    "select * from item where false",
    "select",
    "select n, repeat('x', 100) from generate_series(1, 20000) n",
    f"insert into item values (2, '{'x' * 1_000_000}') returning length(name)",
    "update item set name = 'two' where id = 2",
    "update item set name = 'none' where false",
    "delete from item where false returning *",
    "insert into item values (1, 'again')",
    "insert into item values (3, 'three'), (1, 'again')",
    "insert into part values (9)",
    "insert into part values (9) returning item",
    "insert into part values (1)",
    "select 1 / (3 - n) from generate_series(1, 5) n",
    "select missing from item",
    "select from where",
    "select warn()",
    "select set_config('statement_timeout', '0', true)",
    "select current_setting('transaction_isolation'), current_setting('transaction_read_only')",
    "update item set name = ';' /* ; */ where id = 1;",
    "-- nothing",
    # psycopg prepares a statement at its sixth execution.
    *["insert into item values (4, 'four')"] * 8,
    *["update item set name = name || '+' where id = 4 returning name"] * 8,
]


def in_both_runs(engine, fence, program):
    """Runs a function of a blocking engine without a client, then in a lock. Returns both results."""
    blocking = getattr(engine, "sync_engine", engine)

    async def main():
        plain = await greenlet_spawn(program, blocking)
        async with Client(engine).lock(fence, ttl=600):
            held = await greenlet_spawn(program, blocking)
        await greenlet_spawn(blocking.dispose)
        return plain, held

    return asyncio.run(main())


def driver_log(caplog):
    return [record.message for record in caplog.records if record.name.startswith(("psycopg", DIALECT_LOG))]


def outcome(action):
    try:
        return action()
    except Exception as error:
        cause = getattr(error, "orig", error)
        return type(error), type(cause), str(cause).partition("\n")[0]


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize(
    ("driver", "is_pooled"),
    [
        *((driver, False) for driver in ("psycopg", "psycopg_async", "psycopg2", "asyncpg")),
        *((driver, True) for driver in ("psycopg", "psycopg_async", "psycopg2")),
    ],
)
def test_results_and_errors(fence, sql, caplog, driver, is_pooled, autocommit):
    engine = (
        make_pooled_engine(driver, autocommit) if is_pooled else make_engine(driver, autocommit=autocommit)
    )
    caplog.set_level(logging.INFO, DIALECT_LOG)

    def program(engine):
        def run(text):
            with engine.begin() as connection:
                return describe(connection.exec_driver_sql(text))

        with psycopg.connect(URL) as admin:
            admin.execute(TABLES)
        caplog.clear()
        return [*(outcome(lambda: run(text)) for text in STATEMENTS), sql(ROWS), driver_log(caplog)]  # noqa: B023

    plain, held = in_both_runs(engine, fence, program)
    for text, expected, seen in zip([*STATEMENTS, "the rows", "the log"], plain, held, strict=True):
        assert seen == expected, text[:80]
    assert plain[-2] == ["(1,;)", "(2,two)", "(4,four++++++++)", "1"]


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_batch_that_fails_leaves_the_same_rows(fence, sql, driver, autocommit):
    def program(engine):
        def insert(*ids):
            with engine.begin() as connection:
                statement = sa.text("insert into item values (:id)")
                return connection.execute(statement, [{"id": each} for each in ids]).rowcount

        with psycopg.connect(URL) as admin:
            admin.execute(TABLES)
        return insert(2, 3), outcome(lambda: insert(4, 5, 4, 6)), sql(ROWS)

    plain, held = in_both_runs(make_engine(driver, autocommit=autocommit), fence, program)
    assert held == plain


@pytest.mark.parametrize("driver", DRIVERS)
def test_batch_with_a_value_that_the_driver_rejects(fence, sql, driver):
    # So long that asyncpg has sent some rows before it finds the bad one.
    rows = [{"id": each, "name": "x" * 20_000} for each in (*range(2, 20), object)]

    def program(engine):
        sql(TABLES)
        with engine.connect() as connection:
            error = outcome(lambda: connection.execute(sa.text("insert into item values (:id, :name)"), rows))
        return error, sql("select count(*) from item")

    plain, held = in_both_runs(make_engine(driver, autocommit=True), fence, program)
    assert held == plain


def test_cached_statement_of_asyncpg_outlasts_a_new_column(fence, sql):
    def program(engine):
        sql(TABLES)
        with contextlib.closing(engine.raw_connection()) as raw:
            query = "update item set id = id + 1 returning *"
            await_only(raw.driver_connection.fetchrow(query))
            sql("alter table item add price int")
            return tuple(await_only(raw.driver_connection.fetchrow(query)))

    plain, held = in_both_runs(make_engine("asyncpg", autocommit=True), fence, program)
    assert held == plain == (3, "one", None)


CLAIM = "update item set name = 'claimed' returning id"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg_async"])
@pytest.mark.parametrize(
    ("is_pooled", "text"),
    [
        (False, CLAIM),
        (False, "select id from item for update"),
        (True, f"with claimed as ({CLAIM}) table claimed"),
    ],
)
def test_streamed_rows_can_be_written_by_another_connection(fence, sql, driver, is_pooled, text):
    async def finish_async(rows):
        return [finish(sql, row) async for row in rows]

    def program(engine):
        sql(TABLES)
        with contextlib.closing(engine.raw_connection()) as raw:
            rows = raw.driver_connection.cursor().stream(text)
            seen = (
                [finish(sql, row) for row in rows] if driver == "psycopg" else await_only(finish_async(rows))
            )
        return seen, sql(ROWS)

    engine = (make_pooled_engine if is_pooled else make_engine)(driver, autocommit=True)
    plain, held = in_both_runs(engine, fence, program)
    assert held == plain == ([1], ["(1,done)"])


def test_copied_rows_can_be_written_by_another_connection(fence, sql):
    def program(engine):
        sql(TABLES)
        with contextlib.closing(engine.raw_connection()) as raw:
            with raw.driver_connection.cursor().copy(f"copy ({CLAIM}) to stdout") as copy:
                return [finish(sql, row) for row in copy.rows()]

    assert in_both_runs(make_engine(autocommit=True), fence, program) == (["1"], ["1"])


def finish(sql, row):
    update = f"set lock_timeout = '5s'; update item set name = 'done' where id = {row[0]}"
    return outcome(lambda: sql(update)) or row[0]


def keeps_prepared_statements(connection):
    connection.execute("prepare own as select 7")
    for _ in range(8):
        connection.execute("select 1")
    with contextlib.suppress(psycopg.errors.UniqueViolation):
        connection.execute("insert into item values (1)")
    return connection.execute("execute own")


def fails_when_it_is_prepared(connection):
    """That is at the sixth execution."""
    for _ in range(5):
        connection.execute("select name from item")
    connection.commit()
    with psycopg.connect(URL, autocommit=True) as admin:
        admin.execute("alter table item rename name to title")
        with contextlib.suppress(psycopg.errors.UndefinedColumn):
            connection.execute("select name from item")
        connection.rollback()
        admin.execute("alter table item rename title to name")
    return connection.execute("select name from item")


def times_out(connection):
    connection.execute("set statement_timeout = '1s'")
    return connection.execute("select pg_sleep(60)")


PSYCOPG = {
    "too few parameters": lambda c: c.execute("insert into item values (%s, %s)", [5]),
    "parameter without an adapter": lambda c: c.execute("insert into item values (%s)", [object()]),
    "failed preparation": lambda c: [
        outcome(lambda: c.execute("select missing", prepare=True)) for _ in "ab"
    ],
    "failed automatic preparation": fails_when_it_is_prepared,
    "binary": lambda c: c.execute("select * from item", binary=True),
    "rows as dicts": lambda c: c.cursor(row_factory=psycopg.rows.dict_row).execute("select * from item"),
    "client cursor": lambda c: psycopg.ClientCursor(c).execute("insert into item values (%s)", [5]),
    "next set": lambda c: c.execute("select 1").nextset(),
    "prepared statement in SQL": keeps_prepared_statements,
    "statement timeout": times_out,
    "closed cursor": lambda c: (cursor := c.cursor(), cursor.close(), cursor.execute("select 1")),
}


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("way", PSYCOPG)
def test_psycopg_in_the_guards_pipeline(fence, sql, caplog, way, autocommit):
    def program(engine):
        with psycopg.connect(URL) as admin:
            admin.execute(TABLES)
        raw = engine.raw_connection()
        connection = raw.driver_connection
        connection.execute("select")  # From now on, the guard knows that there is no pooler.
        connection.commit()
        seen = outcome(lambda: describe(PSYCOPG[way](connection))), connection.info.transaction_status
        connection.commit()
        connection.execute("reset statement_timeout")
        connection.execute("insert into item values (6)")
        connection.commit()
        raw.invalidate()
        return seen, sql(ROWS)

    plain, held = in_both_runs(make_engine(autocommit=autocommit), fence, program)
    assert held == plain
    assert driver_log(caplog) == []


SLEEPER = "from pg_stat_activity where wait_event = 'PgSleep'"
SLOW_WRITE = "insert into item select 5, pg_sleep(60)::text"


def once_asleep(sql, action):
    def wait():
        eventually(lambda: sql(f"select count(*) {SLEEPER} and query_start < now() - interval '0.3 s'"))
        action()

    thread = threading.Thread(target=wait)
    thread.start()
    return thread


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("how", ["Ctrl-C", "cancelled task", "pg_cancel_backend", "pg_terminate_backend"])
def test_statement_that_is_interrupted(fence, sql, how, autocommit):
    engine = make_engine("psycopg_async" if how == "cancelled task" else "psycopg", autocommit=autocommit)

    def write(engine, text):
        with engine.begin() as connection:
            connection.exec_driver_sql(text)

    def interrupt(*_):
        raise KeyboardInterrupt

    def program(engine):
        with psycopg.connect(URL) as admin:
            admin.execute(TABLES)
        write(engine, "select")
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        actions = {
            "Ctrl-C": lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1),
            "cancelled task": lambda: loop.call_soon_threadsafe(task.cancel),
        }
        thread = once_asleep(sql, actions.get(how, lambda: sql(f"select {how}(pid) {SLEEPER}")))
        with pytest.raises((KeyboardInterrupt, asyncio.CancelledError, sa.exc.DBAPIError)) as caught:
            write(engine, SLOW_WRITE)
        thread.join()
        write(engine, "insert into item values (6)")
        error = getattr(caught.value, "orig", caught.value)
        if how == "pg_terminate_backend":  # In a pipeline, psycopg raises the base class of AdminShutdown.
            error = isinstance(error, psycopg.OperationalError), caught.value.connection_invalidated
        return repr(error), sql(ROWS), sql(f"select count(*) {SLEEPER}")

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        plain, held = in_both_runs(engine, fence, program)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert held == plain


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
def test_first_statement_after_a_refusal_that_a_renewal_mends(fence, sql, autocommit):
    """As after a restart of Postgres. It runs once, also when psycopg was about to prepare it."""
    engine = make_engine(autocommit=autocommit)
    sql("drop table if exists item cascade; create table item (id int)")
    with Client(engine).lock(fence):
        for _ in range(8):
            sql("update fencegate.current_token set server_run = 'earlier' where name = %s", fence)
            with engine.begin() as connection:
                connection.exec_driver_sql("insert into item values (1)")
    assert sql("select count(*) from item") == 8
