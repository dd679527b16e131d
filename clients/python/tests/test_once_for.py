"""One successful run for each scheduled time, and what a skipped run tells."""

import asyncio
import datetime
import json
import logging
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from zoneinfo import ZoneInfo

import psycopg
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from support import Network, Sql, command, make_engine, new_database, python

import fencegate
from fencegate import Client, Lease, LeaseLost, LockHeld, Once

DAY = datetime.date(2026, 12, 26)
DONE = "select fencegate.done_for(%s) is not null"
OUTCOMES = "select array_agg(outcome order by number) from fencegate.history where fence = %s"


@pytest.mark.parametrize(
    "midnight",
    [
        DAY,
        datetime.datetime(2026, 12, 26, 1, tzinfo=ZoneInfo("Europe/Berlin")),
        1798243200,
        1798243200.0,
        "2026-12-26\n",
    ],
    ids=repr,
)
def test_each_type_names_the_same_time(midnight, fence):
    locks = Client(URL)
    assert locks.once_for(fence, midnight, lambda: 7) == Once(True, 7)
    assert locks.once_for(fence, "2026-12-26T00:00Z", lambda: 8).reason == "done"
    assert locks.once_for(fence, 1798243200.001, lambda: 9).value == 9


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_bad_time_names_cause_and_remedy(driver, fence):
    locks = Client(make_engine(driver))
    for time, cause in [(datetime.datetime(2026, 12, 26), "no time zone"), (1798243200000, "milliseconds")]:
        with pytest.raises(ValueError, match=f"{cause}.* Write 2026-12-26"):
            locks.once_for(fence, time, pytest.fail)
    assert locks.once_for(fence, DAY, lambda: None)
    assert locks.once_for(fence, DAY, pytest.fail).reason == "done"
    assert locks.once(fence, 600, lambda: None)
    assert locks.once(fence, 600, pytest.fail).reason == "done"


@pytest.mark.parametrize(
    "time", [None, True, datetime.time(3), datetime.date.today, "", "1\0", -1, float("nan")]
)
def test_what_is_no_time_is_refused(time, fence):
    with pytest.raises((TypeError, ValueError), match="scheduled time"):
        Client(URL).once_for(fence, time, pytest.fail)


def test_decorator_gets_the_time_of_each_call(fence):
    locks = Client(URL)

    @locks.once_for(fence + ":{customer}", lambda customer, day: day)
    async def bill(customer, day):
        return fencegate.held()[0].name

    calls = [(1, "2026-12-26"), (2, "2026-12-26"), (1, "2026-12-26"), (1, "2026-12-27")]
    values = [asyncio.run(bill(customer, day=day)).value for customer, day in calls]
    assert values == [fence + ":1", fence + ":2", None, fence + ":1"]
    with pytest.raises(TypeError, match="would run only once"):
        locks.once_for(fence, DAY)


def test_run_that_was_told_to_stop_raises_and_is_repeated(fence, sql):
    locks = Client(URL)
    with pytest.raises(LeaseLost, match="max_hold"):
        locks.once_for(fence, DAY, lambda lease: lease.wait(), max_hold=0.1)

    async def cancelled():
        asyncio.current_task().cancel()
        await asyncio.sleep(60)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(locks.once_for(fence, DAY, cancelled))
    assert locks.once_for(fence, DAY, lambda: None)
    assert sql(OUTCOMES, fence) == ["failed", "failed", "released"]


def test_only_a_skip_after_a_failure_is_a_warning(fence, caplog):
    locks = Client(URL)
    with pytest.raises(SystemExit):
        locks.once(fence, 600, lambda: sys.exit())
    locks.once(fence + "done", 600, lambda: None)
    with caplog.at_level(logging.INFO, "fencegate"):
        assert locks.once(fence, 600, pytest.fail).reason == "failed"
        assert locks.once(fence + "done", 600, pytest.fail).reason == "done"
    assert [record.levelname for record in caplog.records if fence in record.message] == ["WARNING", "INFO"]


def test_skip_is_a_warning_unless_the_holder_runs_that_time(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    locks = Client(URL)
    sql("select fencegate.acquire_once_for(%s, '2026-12-26Z', '1 h')", fence)
    sql("select fencegate.acquire(%s, '1 h')", fence + "plain")
    with caplog.at_level(logging.INFO, "fencegate"):
        for name, day in (fence, DAY), (fence, "2026-12-27"), (fence + "plain", DAY):
            assert locks.once_for(name, day, pytest.fail).reason == "running"
    levels = [record.levelname for record in caplog.records if fence in record.message]
    assert levels == ["INFO", "WARNING", "WARNING"]


def test_superseded_time_is_a_warning(fence: str, caplog: pytest.LogCaptureFixture) -> None:
    locks = Client(URL)
    locks.once_for(fence, DAY, list)
    assert locks.once_for(fence, "2026-12-25", pytest.fail).reason == "superseded"
    assert [record.levelname for record in caplog.records if "backfill" in record.message] == ["WARNING"]
    with pytest.raises(TypeError, match="True or False"):
        locks.once_for(fence, "2026-12-25", pytest.fail, backfill="no")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_job_that_reads_after_its_commit_is_done_at_once(driver: str, fence: str, sql: Sql) -> None:
    engine = make_engine(driver)
    locks = Client(engine)
    with Session(engine) as session:
        assert locks.once_for(fence, DAY, lambda: session.scalar(sa.text("select 7")), ttl=600).value == 7
        assert sql(DONE, fence)
        assert locks.once_for(fence, DAY, pytest.fail).reason == "done"
        with pytest.raises(LockHeld, match="a transaction of its last block is open"):
            locks.once_for(fence, "2026-12-27", pytest.fail)
    assert locks.once_for(fence, "2026-12-27", list)


def test_job_with_a_period_that_asks_for_its_own_lock_is_told_so(fence: str) -> None:
    locks = Client(URL)
    with pytest.raises(LockHeld, match="already holds"):
        locks.once(fence, 600, lambda: locks.once(fence, 600, pytest.fail))


def test_refused_write_fails_a_job_whose_lock_service_is_out_of_reach(fence: str, sql: Sql) -> None:
    network = Network()

    def work(lease: Lease) -> None:
        network.go_down()
        sql("select fencegate.force_release(%s)", fence)
        with pytest.raises(LeaseLost), psycopg.connect(URL) as connection:
            lease.enter(connection)
        marks.append(lease.lost)

    marks: list[bool] = []
    with pytest.raises(LeaseLost):
        Client(network.url).once(fence, 600, work)
    network.come_back()
    assert marks == [True]


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
@pytest.mark.parametrize("is_orm", [False, True], ids=["driver", "session"])
def test_complete_counts_with_the_commit(driver: str, is_orm: bool, fence: str, sql: Sql) -> None:
    engine = make_engine(driver)

    async def work(lease: Lease) -> None:
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(sa.text("select 1"))
            raw = await (await session.connection()).get_raw_connection()
            await lease.complete(session if is_orm else raw.driver_connection)
            assert not sql(DONE, fence)
        assert sql(DONE, fence)

    async def main() -> None:
        assert await Client(engine).once_for(fence, DAY, work)
        await engine.dispose()

    asyncio.run(main())


def test_complete_needs_a_transaction_and_a_scheduled_time(fence: str, sql: Sql) -> None:
    engine = make_engine(autocommit=True)
    with engine.connect() as connection, pytest.raises(RuntimeError, match="begin a transaction"):
        Client(engine).once_for(fence, DAY, lambda lease: lease.complete(connection))
    assert not sql(DONE, fence)
    with Client(URL).lock(fence) as lease, pytest.raises(psycopg.Error, match="no scheduled time"):
        with psycopg.connect(URL) as connection:
            lease.complete(connection)


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_second_complete_has_an_error_of_its_own(driver: str, fence: str) -> None:
    engine = make_engine(driver)

    async def work(lease: Lease) -> None:
        async with engine.begin() as connection:
            await lease.complete(connection)
        with pytest.raises(fencegate.AlreadyCompleted):
            async with engine.begin() as connection:
                await lease.complete(connection)
        await engine.dispose()

    assert asyncio.run(Client(engine).once_for(fence, DAY, work, exactly_once=True))


def test_only_a_completion_that_commits_is_a_success_beside_a_reader(fence: str, sql: Sql) -> None:
    locks = Client(URL)

    def run(*endings: str) -> None:
        with psycopg.connect(URL) as connection:

            def work(lease: Lease) -> None:
                for ending in endings:
                    lease.complete(connection)
                    connection.execute(ending)
                lease.enter(connection)

            assert locks.once_for(fence, DAY, work, wait=60)

    with pytest.raises(RuntimeError, match="that transaction did not commit"):
        run("rollback")
    run("rollback", "commit")
    eventually(lambda: sql(OUTCOMES, fence) == ["failed", "released"])


def test_async_completion_that_is_not_committed_is_no_success(fence: str, sql: Sql) -> None:
    async def work(lease: Lease) -> None:
        connection = await psycopg.AsyncConnection.connect(URL)
        await lease.complete(connection)
        process = connection.info.backend_pid
        await connection.close()  # It returns before Postgres has rolled the transaction back.
        eventually(lambda: not sql("select count(*) from pg_stat_activity where pid = %s", process))

    with pytest.raises(RuntimeError, match="that transaction did not commit"):
        asyncio.run(Client(URL).once_for(fence, DAY, work))
    assert sql(OUTCOMES, fence) == ["failed"]


def test_completion_that_no_server_confirms_is_an_error(fence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fencegate._client.client.OUTAGE_TIMEOUT", 0.5)
    network = Network()

    def work(lease: Lease) -> None:
        with psycopg.connect(URL) as connection:
            lease.complete(connection)
            connection.rollback()
        network.go_down()

    with pytest.raises(fencegate.OutcomeUnknown, match=r"outcome .* is unknown"):
        Client(network.url).once_for(fence, DAY, work, ttl=3)


def test_thread_with_a_time_that_is_done_keeps_no_other_out(fence, caplog):
    network = Network()
    locks = Client(network.url)
    locks.once_for(fence, DAY, lambda: None)
    network.go_down()
    with ThreadPoolExecutor() as pool:
        late = pool.submit(locks.once_for, fence, DAY, pytest.fail)
        eventually(lambda: "retrying" in caplog.text)
        threading.Timer(0.3, network.come_back).start()
        assert locks.once_for(fence, "2026-12-27", lambda: None)
        assert late.result().reason == "done"


def test_outage_that_lasts_for_the_period_is_an_error(fence):
    network = Network()
    network.go_down()
    with pytest.raises(Exception, match="connection"):
        Client(network.url).once(fence, 0.3, pytest.fail)


def test_job_is_skipped_if_the_lookup_of_the_reason_fails(fence):
    url = new_database()
    assert command("migrate", url).returncode == 0
    with psycopg.connect(url) as admin:
        admin.execute("drop function fencegate.skip_reason")
    locks = Client(url)
    assert locks.once(fence, 600, list)
    skipped = locks.once(fence, 600, pytest.fail)
    assert (skipped.ran, skipped.reason) == (False, None)


TICKS = 50
# How the first run for a tick ends.
FAULTS = {tick: "error" for tick in range(3, TICKS, 4)} | {
    12: "kill",
    25: "kill after the commit",
    40: "kill",
}
INSTANCE = """
import json, logging, os, signal, fencegate, sqlalchemy
from apscheduler.schedulers.blocking import BlockingScheduler
logging.disable()
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("postgres:", "postgresql+psycopg:"))
locks, fence, faults = fencegate.Client(engine), os.environ["FENCE"], json.loads(os.environ["FAULTS"])

def sql(statement, *values):
    with engine.begin() as connection:
        return connection.exec_driver_sql(statement, values).scalar()

def work(lease, tick):
    fault = sql("select count(*) = 0 from run where tick = %s", tick) and faults.get(str(tick))
    is_done = fault not in ("error", "kill")
    sql("insert into run values (%s, %s, %s) returning 1", tick, lease.token.number, is_done)
    if fault == "error":
        raise RuntimeError
    if fault:
        os.kill(os.getpid(), signal.SIGKILL)

def on_tick():
    now = sql("select tick from schedule")
    for tick in range(max(1, now - 1), now + 1):  # The earlier one is a message that comes late.
        locks.once_for(fence, 1798243200 + 60 * tick, lambda lease: work(lease, tick), ttl=1)

scheduler = BlockingScheduler()
scheduler.add_job(on_tick, "interval", seconds=0.05, misfire_grace_time=None)
scheduler.start()
"""


def test_three_instances_succeed_once_for_each_tick(fence, sql):
    """The test is the clock: it moves on when a tick has succeeded. It also restarts killed instances."""
    sql("drop table if exists run, schedule; create table schedule as select 0 tick")
    sql("create table run (tick int, number bigint, is_done bool)")
    runs = "run join fencegate.history h using (number) where h.fence = %s"
    instances, statuses = [], []

    def start():
        instances.append(python(INSTANCE, FENCE=fence, FAULTS=json.dumps(FAULTS)))

    def has_succeeded():
        for instance in [each for each in instances if each.poll() is not None]:
            instances.remove(instance)
            instance.communicate()
            statuses.append(instance.returncode)
            start()
        return sql(f"select count(*) from {runs} and outcome = 'released' and tick = (table schedule)", fence)

    try:
        for tick in range(1, TICKS + 1):
            if tick in (1, 3, 6):
                start()
            sql("update schedule set tick = %s", tick)
            eventually(has_succeeded)
    finally:
        for instance in instances:
            instance.kill()
            instance.communicate()

    def ticks(condition):
        return sql(f"select array_agg(tick order by number) from {runs} and {condition}", fence)

    assert (
        ticks("outcome = 'released'") == ticks("outcome = 'released' and is_done") == [*range(1, TICKS + 1)]
    )
    assert set(ticks("outcome <> 'released'")) >= FAULTS.keys()
    # A run that dies between its last commit and its release is repeated.
    assert 25 in ticks("outcome = 'expired' and is_done")
    # No late message has begun a run.
    assert ticks("true") == sorted(ticks("true"))
    assert statuses == [-signal.SIGKILL] * 3


def test_postgres_compiles_no_query_of_a_run(fence):
    """A scan that `enable_seqscan = off` cannot avoid looks so costly that Postgres compiles it each time."""
    plans = []
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.add_notice_handler(lambda notice: plans.append(notice.message_primary))
        connection.execute("load 'auto_explain'")
        for setting in ("log_min_duration = 0", "log_nested_statements = on", "log_level = notice"):
            connection.execute(f"set auto_explain.{setting}")
        run = "select verdict from fencegate.end_run(%s, fencegate.acquire_once_for(%s, now()))"
        assert connection.execute(run, [fence, fence]).fetchone() == ("succeeded",)
    assert any("scheduled_run" in plan for plan in plans)
    assert [plan for plan in plans if "JIT:" in plan] == []
