"""What the client reports about a commit or a verdict, compared with what the database has."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg
import pytest
from conftest import URL, eventually
from sqlalchemy.exc import OperationalError
from support import DRIVERS, Network, Sql, Steal, make_engine
from testbed.network import fatal_error

from fencegate import Client, Error, Lease, LeaseLost, OpenTransaction, OutcomeUnknown, held
from fencegate._route import Route

pytestmark = pytest.mark.usefixtures("unpaid")

PAY = "update invoice set paid = true where id = 7"
IS_PAID = "select paid from invoice where id = 7"
IS_WAITING = "select exists (select from pg_locks where locktype = 'advisory' and not granted)"
TERMINATE_WRITER = """select pg_advisory_xact_lock_shared(fencegate.takeover_lock(fencegate.token_hash(%s))),
                             pg_terminate_backend(%s, 60000)"""


def in_transaction(engine: Any, work: Callable[[Any], object]) -> None:
    async def run() -> None:
        async with engine.begin() as connection:
            await connection.run_sync(work)

    if engine.dialect.is_async:
        return asyncio.run(run())
    with engine.begin() as connection:
        work(connection)


def losing_the_commit(fence: str, sql: Sql, steal: Steal, state: str | None) -> Network:
    """Once the invoice is paid, the lease is lost, and the response is replaced by this fatal error."""
    network = Network()

    def loses_answer() -> bool:
        if not sql(IS_PAID):
            return False
        network.loses_answer = lambda: False
        steal(fence)
        return True

    network.loses_answer, network.replacement = loses_answer, fatal_error(state) if state else b""
    return network


@pytest.mark.parametrize("state", [None, "XX000", "57P01"])
@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("driver", DRIVERS)
def test_commit_without_a_response_is_not_reported_as_refused(
    driver: str, autocommit: bool, state: str | None, fence: str, sql: Sql, steal: Steal
) -> None:
    engine = make_engine(driver, autocommit=autocommit, url=losing_the_commit(fence, sql, steal, state).url)
    with pytest.raises(OutcomeUnknown) as caught, Client(engine).lock(fence, ttl=600):
        in_transaction(engine, lambda connection: connection.exec_driver_sql(PAY))
    assert not isinstance(caught.value, LeaseLost)
    assert sql(IS_PAID)


@pytest.mark.parametrize("goes_on", [False, True])
@pytest.mark.parametrize("driver", DRIVERS)
def test_transaction_that_a_takeover_has_terminated_is_refused(
    driver: str, goes_on: bool, fence: str, sql: Sql, steal: Steal
) -> None:
    def work(connection: Any) -> None:
        connection.exec_driver_sql(PAY)
        steal(fence)
        if goes_on:
            connection.exec_driver_sql(PAY)

    engine = make_engine(driver)
    with pytest.raises(LeaseLost) as caught, Client(engine).lock(fence, ttl=600):
        in_transaction(engine, work)
    assert not isinstance(caught.value, OutcomeUnknown)
    assert not sql(IS_PAID)


@pytest.mark.parametrize("driver", DRIVERS)
def test_wrap_raises_lease_lost_if_a_takeover_has_terminated_its_transaction(
    driver: str, fence: str, sql: Sql, steal: Steal
) -> None:
    def work(connection: Any) -> None:
        connection.exec_driver_sql(PAY)
        steal(fence)
        connection.exec_driver_sql(PAY)

    engine = make_engine(driver)
    lease = Client(engine).lock(fence, ttl=600).acquire(guard=False)
    with pytest.raises(LeaseLost) as caught:
        lease.wrap(in_transaction)(engine, work)
    assert (isinstance(caught.value, OutcomeUnknown), lease.lost, sql(IS_PAID)) == (False, True, False)


@pytest.mark.parametrize("is_hidden", [False, True], ids=["async def", "lambda"])
def test_wrapped_coroutine_raises_lease_lost_after_a_takeover(
    is_hidden: bool, fence: str, steal: Steal
) -> None:
    async def work() -> None:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(PAY)
            steal(fence)
            await connection.exec_driver_sql(PAY)

    async def main() -> None:
        lease = await asyncio.to_thread(Client(engine).lock(fence, ttl=600).acquire, guard=False)
        await lease.wrap((lambda: work()) if is_hidden else work)()

    engine = make_engine("asyncpg")
    with pytest.raises(LeaseLost):
        asyncio.run(main())


@pytest.mark.parametrize("way", ["wrap", "adopt"])
def test_terminated_transaction_waits_for_a_slow_takeover(way: str, fence: str, sql: Sql) -> None:
    def work(connection: Any) -> None:
        connection.exec_driver_sql(PAY)
        # The first step of a takeover. It has yet to lock the token, and to replace it.
        successor.execute(TERMINATE_WRITER, [lease.token, connection.connection.pgconn.backend_pid])
        connection.exec_driver_sql(PAY)

    def adopting(*arguments: Any) -> None:
        with locks.adopt(fence, lease.token):
            in_transaction(*arguments)

    locks = Client(engine := make_engine())
    lease = locks.lock(fence, ttl=600).acquire(guard=False)
    with ThreadPoolExecutor() as executor, psycopg.connect(URL) as successor:
        task = executor.submit(lease.wrap(in_transaction) if way == "wrap" else adopting, engine, work)
        eventually(lambda: task.done() or sql(IS_WAITING))
        successor.execute("select fencegate.force_release(%s)", [fence])
    assert isinstance(task.exception(), LeaseLost)


def test_wrap_keeps_the_drivers_error_and_the_job_after_a_restart(
    fence: str, sql: Sql, restart_postgres: Callable[[], object]
) -> None:
    def interrupted(connection: Any) -> None:
        connection.exec_driver_sql(PAY)
        restart_postgres()
        connection.exec_driver_sql(PAY)

    def job(lease: Lease) -> None:
        with pytest.raises(OperationalError):
            lease.wrap(in_transaction)(engine, interrupted)
        lease.wrap(in_transaction)(engine, lambda connection: connection.exec_driver_sql(PAY))

    engine = make_engine()
    assert Client(engine).once_for(fence, "2026-01-01", job, ttl=600).ran
    assert sql(IS_PAID)


def test_route_does_not_refuse_a_commit_that_no_guard_has_seen(fence: str, sql: Sql, steal: Steal) -> None:
    token = sql("select fencegate.acquire(%s)", fence)
    with (
        pytest.raises(Error) as caught,
        Route(Client(URL), fence).guarding([token], {}) as lease,
        psycopg.connect(losing_the_commit(fence, sql, steal, None).url) as connection,
    ):
        lease.enter(connection)
        connection.execute(PAY)
        connection.execute("commit")
    assert isinstance(caught.value, OutcomeUnknown)


def test_leader_campaigns_again_after_such_a_commit(fence: str, sql: Sql) -> None:
    def work() -> None:
        if not sql(IS_PAID):
            in_transaction(engine, lambda connection: connection.exec_driver_sql(PAY))

    network = losing_the_commit(
        fence, sql, lambda _: sql("select fencegate.force_release(%s)", fence), "XX000"
    )
    engine = make_engine(url=network.url)
    Client(engine).lead(fence, work, ttl=600)


@pytest.mark.parametrize("driver", DRIVERS)
def test_verdict_that_the_standby_has_not_confirmed_is_requested_again(
    driver: str, fence: str, sql: Sql
) -> None:
    def require_standby(name: str) -> None:
        sql(f"alter system set synchronous_standby_names = '{name}'")
        sql("select pg_reload_conf()")
        eventually(lambda: sql("show synchronous_standby_names") == name)
        sql("checkpoint")  # It is the checkpointer that turns the waits on and off.

    def waiter(other_than: int = 0) -> Any:
        waits = "pg_stat_activity where wait_event = 'SyncRep' and query like '%%end_run%%'"
        return sql(f"select max(pid) from {waits} and pid <> %s", other_than)

    locks = Client(make_engine(driver))
    with ThreadPoolExecutor() as threads:
        try:
            run = threads.submit(
                lambda: locks.once_for(fence, "2026-12-01", lambda: require_standby("missing"))
            )
            eventually(waiter)
            sql("select pg_cancel_backend(%s)", first := waiter())
            eventually(lambda: run.done() or waiter(other_than=first))
            assert not run.done()
        finally:
            require_standby("")
    assert run.result().ran


def test_retried_verdict_knows_that_its_first_attempt_terminated_a_writer(fence: str, sql: Sql) -> None:
    token = sql("select fencegate.acquire_once_for(%s, '2026-12-01Z')", fence)
    end_run = "select reason from fencegate.end_run(%s, %s)"
    with closing(psycopg.connect(URL)) as writer, psycopg.connect(URL) as first:
        writer.execute("select fencegate.enter(%s, %s)", [fence, token])
        writer.execute(PAY)
        assert first.execute(end_run, [fence, token]).fetchone() == ("open-transaction",)
        first.rollback()
    assert (sql(end_run, fence, token), sql(IS_PAID)) == ("open-transaction", False)
    assert sql("select fencegate.run_state(%s, '2026-12-01Z')", fence) == "due"


@pytest.mark.parametrize("entry", ["lock", "once", "once_for", "lead"])
def test_commit_that_outlasts_its_connection_has_an_unknown_outcome(entry: str, fence: str, sql: Sql) -> None:
    """The test then follows the error's advice."""

    def work() -> None:
        with closing(psycopg.connect(URL)) as connection:
            held()[0].enter(connection)
            connection.execute(PAY)
            # Its query runs during the commit.
            connection.execute("declare slow cursor with hold for select pg_advisory_xact_lock(1)")
            connection.pgconn.send_query(b"commit")
            eventually(lambda: sql("select count(*) from pg_locks where not granted"))

    locks = Client(URL)
    run = {
        "lock": locks.lock(fence)(work),
        "once": lambda: locks.once(fence, 0.1, work),
        "once_for": lambda: locks.once_for(fence, 1, work),
        "lead": lambda: locks.lead(fence, work),
    }[entry]
    with psycopg.connect(URL) as blocker:
        blocker.execute("select pg_advisory_xact_lock(1)")
        with pytest.raises(OutcomeUnknown, match="acquire a new lease") as failure:
            run()
        assert isinstance(failure.value, OpenTransaction)
        assert not sql(IS_PAID)
    with Client(URL).lock(fence):
        assert sql(IS_PAID)
