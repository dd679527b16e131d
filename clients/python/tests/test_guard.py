"""While the lock is held, code behaves as without fencegate. And which code has the lock."""

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from support import (
    DRIVERS,
    Sql,
    Steal,
    command,
    make_engine,
    make_pooled_engine,
    new_database,
    pay,
    python,
    run_blocking,
)
from test_django import Invoice
from test_django import connection as django_connection

import fencegate
from fencegate import Client, LeaseLost
from fencegate.django import PrimaryRouter

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select count(*) from invoice where paid"


@pytest.fixture(params=["psycopg", "psycopg2"])
def engine(request: pytest.FixtureRequest) -> Iterator[Any]:
    engine = make_engine(request.param)
    yield engine
    engine.dispose()


def test_set_transaction_and_lock_table_come_before_the_snapshot(engine: Any, fence: str, sql: Sql) -> None:
    with Client(engine).lock(fence), engine.begin() as connection:
        connection.exec_driver_sql("set transaction isolation level repeatable read")
        connection.exec_driver_sql("lock table invoice in row share mode")
        sql("update invoice set paid = true where id = 1")
        assert connection.exec_driver_sql(PAID).scalar() == 1
        assert connection.exec_driver_sql(f"select fencegate.is_guarded('{fence}')").scalar()


@pytest.mark.parametrize("start", ["", "set transaction isolation level serializable;", "/* 100 %%, né */"])
def test_script_locks_its_table_before_the_snapshot(engine: Any, fence: str, sql: Sql, start: str) -> None:
    def commit_once_awaited(writer: psycopg.Connection[Any]) -> None:
        eventually(lambda: sql("select count(*) from pg_locks where not granted"))
        writer.commit()

    script = f"{start} lock table invoice; update invoice set paid = true where id = 1 + ({PAID})"
    engine = engine.execution_options(isolation_level="REPEATABLE READ")
    with ThreadPoolExecutor() as threads, psycopg.connect(URL) as writer:
        writer.execute("update invoice set paid = true where id = 5")
        threads.submit(commit_once_awaited, writer)
        with Client(engine).lock(fence), engine.begin() as connection:
            connection.exec_driver_sql(script)
    assert sql("select array_agg(id order by id) from invoice where paid") == [2, 5]


@pytest.mark.parametrize("url", [URL, os.environ["PGBOUNCER_URL"]], ids=["direct", "PgBouncer"])
def test_transaction_enters_once_and_leaves_nothing_behind(fence: str, url: str) -> None:
    engine = make_engine("psycopg2", url=url)
    calls = "select pg_stat_get_xact_function_calls('fencegate.try_enter'::regproc)"
    settings = (
        "select current_setting('default_transaction_read_only'), current_setting('fencegate.token', true)"
    )
    with Client(engine).lock(fence), engine.begin() as connection:
        connection.exec_driver_sql("set local track_functions = 'pl'")
        first = connection.exec_driver_sql(calls).scalar()
        assert first is not None
        assert connection.exec_driver_sql(calls).scalar() == first
    with engine.begin() as connection:
        assert connection.exec_driver_sql(settings).one() in [("off", ""), ("off", None)]


@pytest.mark.parametrize(
    ("driver", "arguments"), [("psycopg2", {}), ("psycopg", {"cursor_factory": psycopg.ClientCursor})]
)
def test_settings_with_parameters_come_before_the_snapshot(fence: str, driver: str, arguments: Any) -> None:
    engine = make_engine(driver, connect_args=arguments)
    script = "set local app.name = %s; set transaction isolation level serializable; select %s"
    with Client(engine).lock(fence), engine.begin() as connection:
        connection.exec_driver_sql(script, ("né; 1%", 1))
        assert connection.exec_driver_sql("show app.name").scalar() == "né; 1%"


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_role_learns_which_grant_it_lacks(fence: str, sql: Sql, driver: str, autocommit: bool) -> None:
    def program(engine: Any) -> None:
        def fail(text: str) -> str:
            with pytest.raises(sa.exc.ProgrammingError) as caught, engine.begin() as connection:
                connection.exec_driver_sql(f'set role "{fence}"')
                connection.exec_driver_sql(text)
            return str(caught.value)

        with Client(engine).lock(fence):
            for text in ("select 1", "do $$ begin end $$"):
                assert "grant usage on schema fencegate to" in fail(text)
            sql(f'grant usage on schema fencegate to "{fence}"')
            assert "grant" not in fail(PAID)

    sql(f'create role "{fence}"')
    run_blocking(make_engine(driver, autocommit=autocommit), program)


def test_snapshot_that_is_older_than_the_lock_is_no_loss(engine: Any, fence: str, sql: Sql) -> None:
    locks = Client(engine)
    with engine.connect() as connection:
        connection.exec_driver_sql("set transaction isolation level repeatable read, read only; select 1")
        with locks.lock(fence) as lease:
            with pytest.raises(fencegate.Error, match="snapshot may be older"):
                connection.exec_driver_sql(PAID)
            connection.rollback()
            assert not lease.lost


def test_remedy_for_a_procedure_behind_a_pooler(sql: Sql, caplog: pytest.LogCaptureFixture) -> None:
    sql("""create or replace procedure bill(token text) language plpgsql as $$ begin
               commit;
               perform fencegate.enter('billed', token) where token is not null;
               update billed set paid = paid;
           end $$""")
    engine = make_pooled_engine("psycopg", autocommit=True)
    with Client(engine).lock("billed") as lease, engine.connect() as connection:
        with pytest.raises(fencegate.Error, match="goes on after a commit"):
            connection.exec_driver_sql("call bill(null)")
        connection.exec_driver_sql("call bill(%s)", (lease.token,))
    assert "process id differs" in caplog.text
    assert "Protect its tables, and call fencegate.enter" in caplog.text


def test_queries_in_autocommit_outlive_the_lock(engine: Any, fence: str, steal: Steal) -> None:
    with pytest.raises(LeaseLost, match="was lost"), Client(engine).lock(fence):
        steal(fence)
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            assert connection.exec_driver_sql(PAID).scalar() == 0


def test_errors_in_autocommit_leave_the_connection_usable(engine: Any, fence: str, sql: Sql) -> None:
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    with Client(engine).lock(fence), autocommit.connect() as connection:
        with pytest.raises(sa.exc.IntegrityError):
            connection.exec_driver_sql("insert into invoice values (1)")
        with pytest.raises(sa.exc.DataError):
            connection.exec_driver_sql("begin; select 1/0; commit")
        with pytest.raises(sa.exc.InternalError, match="transaction is aborted"):
            connection.exec_driver_sql("select 1")
        connection.exec_driver_sql("rollback")
        connection.exec_driver_sql("update invoice set paid = true where id = 1")
        assert sql(PAID) == 1


def test_script_that_commits_leaves_no_token_in_the_session(engine: Any) -> None:
    with Client(engine).lock("billed"):
        with engine.begin() as connection:
            connection.exec_driver_sql("select 1; commit; update billed set paid = true")
        with fencegate.unguarded(), pytest.raises(sa.exc.DBAPIError, match="has no token"):
            with engine.begin() as connection:
                connection.exec_driver_sql("update billed set paid = true")


def test_interrupted_statement_leaves_no_open_transaction(fence: str, sql: Sql) -> None:
    """Otherwise the program's next writes would be acknowledged, and never committed."""
    engine = make_engine(autocommit=True)

    def interrupt(*_: object) -> None:
        raise TimeoutError

    with Client(engine).lock(fence):
        driver = (raw := engine.raw_connection()).driver_connection
        before = signal.signal(signal.SIGALRM, interrupt)
        with pytest.raises(TimeoutError):
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            driver.execute("select pg_sleep(0.6)")
        signal.signal(signal.SIGALRM, before)
        assert driver.closed
        raw.invalidate()
        pay(engine)
    assert sql(PAID) == 1


def test_connection_that_is_older_than_the_client(engine: Any, fence: str, steal: Steal, sql: Sql) -> None:
    with engine.connect() as connection, pytest.raises(LeaseLost), Client(engine).lock(fence):
        steal(fence)
        connection.exec_driver_sql("update invoice set paid = true")
        connection.commit()
    assert sql(PAID) == 0


def test_lease_guards_its_own_database_under_any_address(fence: str, steal: Steal, sql: Sql) -> None:
    other = new_database()
    assert command("migrate", url=other).returncode == 0
    first, second = make_engine(), make_engine(url=other)
    Client(first)
    with (
        pytest.raises(LeaseLost),
        Client(os.environ["PGBOUNCER_URL"]).lock(fence),
        Client(second).lock(fence),
    ):
        pay(first, 1)
        steal(fence)
        with second.begin() as connection:
            connection.exec_driver_sql("create table reports ()")
        pay(first, 2)
    assert sql(PAID) == 1
    with second.begin() as connection:
        connection.exec_driver_sql("select from reports")


def test_lease_guards_its_database_if_the_server_hides_its_identity(fence: str) -> None:
    url = new_database()
    assert command("migrate", url=url).returncode == 0
    with psycopg.connect(url) as admin:
        admin.execute(f'create role "{fence}" login; grant usage on schema fencegate to "{fence}"')
        admin.execute("revoke execute on function pg_control_system from public")
    engine = make_engine(url=url.replace("postgres@", f"{fence}@"))
    Client(engine)
    with Client(url).lock(fence), engine.begin() as connection:
        assert connection.exec_driver_sql(f"select fencegate.is_guarded('{fence}')").scalar()


def test_bare_acquire_needs_a_confirmation_if_it_leaves_a_pool_unguarded(engine: Any, fence: str) -> None:
    locks = Client(engine)
    with pytest.raises(TypeError, match=r"guards no writes.*guard=False"):
        locks.lock(fence).acquire()
    assert locks.holder(fence) is None
    assert locks.lock(fence).acquire(guard=False).release()
    assert Client(URL).lock(fence).acquire().release()
    assert Client(engine, require_lease=True).lock(fence).acquire().release()


def test_wrap_gives_all_locks_to_a_thread(engine: Any, fence: str, steal: Steal, sql: Sql) -> None:
    locks = Client(engine)
    with ThreadPoolExecutor(1) as threads:
        with pytest.raises(LeaseLost), locks.lock(fence), locks.lock(fence + "inner") as lease:
            threads.submit(lease.wrap(pay), engine, 1).result()
            steal(fence)
            threads.submit(lease.wrap(pay), engine, 2).result()
        threads.submit(pay, engine, 3).result()  # The thread does not keep them.
    assert sql("select array_agg(id order by id) from invoice where paid") == [1, 3]


def test_wrap_reaches_an_older_connection_of_django(fence: str, steal: Steal, sql: Sql) -> None:
    with ThreadPoolExecutor(1) as threads:
        threads.submit(Invoice.objects.count).result()
        with pytest.raises(LeaseLost), Client(django_connection).lock(fence) as lease:
            steal(fence)
            threads.submit(lease.wrap(lambda: Invoice.objects.update(paid=True))).result()
        threads.submit(lambda: django_connection.close()).result()
    assert sql(PAID) == 0


def test_greenlets_inherit_the_lock_and_a_blocking_query_keeps_it(fence: str, sql: Sql) -> None:
    program = f"""
from gevent import monkey; monkey.patch_all()
import threading, fencegate, gevent, sqlalchemy
engine = sqlalchemy.create_engine({URL.replace("postgres:", "postgresql+psycopg2:")!r})
def run(text):
    try:
        with engine.begin() as connection:
            connection.exec_driver_sql(text)
    except fencegate.LeaseLost:
        print("refused")
try:
    with fencegate.Client(engine).lock({fence!r}, ttl=2) as lease:
        run("select pg_sleep(2.5)")
        print(lease.lost)
        thread = threading.Thread(target=lambda: print(len(fencegate.held())))
        thread.start()
        thread.join()
        with fencegate.unguarded():
            run("select fencegate.force_release('{fence}')")
        gevent.spawn(run, "update invoice set paid = true").join()
except fencegate.LeaseLost:
    pass
"""
    assert python(program).communicate()[0].split() == ["False", "1", "refused"]
    assert sql(PAID) == 0


def test_work_that_outlives_a_block(fence: str, sql: Sql) -> None:
    engine = make_engine()
    locks = Client(engine)

    async def later(ended: asyncio.Event, block: Any, number: int) -> None:
        await ended.wait()
        async with block:
            pay(engine, number)

    async def main() -> None:
        ended = asyncio.Event()
        async with locks.lock(fence):
            late = asyncio.create_task(later(ended, contextlib.nullcontext(), 1))
            own_lock = asyncio.create_task(later(ended, locks.lock(fence + "own"), 2))
            with fencegate.unguarded():
                free = asyncio.create_task(later(ended, contextlib.nullcontext(), 3))
        ended.set()
        with pytest.raises(LeaseLost, match=r"fencegate.unguarded\(\)"):
            await late
        await asyncio.gather(own_lock, free)

    asyncio.run(main())
    assert sql("select array_agg(id order by id) from invoice where paid") == [2, 3]


def test_own_lock_does_not_revive_the_task_of_a_lost_one(fence: str, steal: Steal, sql: Sql) -> None:
    engine = make_engine()
    locks = Client(engine)

    def later() -> None:
        with locks.lock(fence + "own"):
            pay(engine)

    with pytest.raises(LeaseLost), locks.lock(fence) as lease:
        task = lease.wrap(later)
        steal(fence)
    with ThreadPoolExecutor() as threads, pytest.raises(LeaseLost):
        threads.submit(task).result()
    assert sql(PAID) == 0


def test_statement_of_another_thread_stays_out_of_the_guards_transaction(fence: str, sql: Sql) -> None:
    engine = make_engine(autocommit=True)
    locks, driver, is_done = (
        Client(engine),
        (raw := engine.raw_connection()).driver_connection,
        threading.Event(),
    )

    def fail_in_a_lock() -> None:
        with locks.lock(fence):
            while not is_done.is_set():
                with contextlib.suppress(psycopg.errors.DivisionByZero):
                    driver.execute("select 1/0")

    with ThreadPoolExecutor() as threads, contextlib.closing(raw):
        failing = threads.submit(fail_in_a_lock)
        try:
            driver.execute("create temp table counted (n int)")
            for _ in range(200):
                driver.execute("insert into counted values (1)")
        finally:
            is_done.set()
        failing.result()
        assert driver.execute("select count(*) from counted").fetchone() == (200,)


def test_router_reads_from_the_primary_inside_a_lock(fence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class ReplicaRouter:
        def db_for_read(self, model: object, **hints: object) -> str:
            return "replica"

    monkeypatch.setattr("django.db.router.routers", [PrimaryRouter(), ReplicaRouter()])
    assert Invoice.objects.all().db == "replica"
    with Client(django_connection).lock(fence):
        assert Invoice.objects.all().db == "default"
