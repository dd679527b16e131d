"""Leader election: losses, outages, and the threads that a leader starts."""

import asyncio
import contextlib
import queue
import signal
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import sqlalchemy as sa
from apscheduler.schedulers.background import BackgroundScheduler
from conftest import URL, eventually
from support import DRIVERS, Network, Sql, make_engine, pay, python, run_blocking
from test_django import Invoice, connection
from testbed.network import fatal_error

import fencegate
from fencegate import Client, Lease, LeaseLost
from fencegate._lease import leaders

DISCONNECT = "select pg_terminate_backend(pg_backend_pid())"
PAID = "select array_agg(id order by id) from invoice where paid"


@pytest.fixture(autouse=True)
def own_leaders(monkeypatch):
    "a leader with all_threads that has failed would refuse the threads of later tests"
    monkeypatch.setattr(leaders, "_leases", {})


def test_leaders_that_are_paused_killed_and_cut_off(
    fence: str, sql: Sql, restart_postgres: Callable[[], None]
) -> None:
    """Token numbers never fall in the order of commits."""
    sql("drop table if exists led; create table led (n int, pid int, place serial)")
    program = f"""
import logging, os, signal, sys, fencegate, sqlalchemy
logging.disable()
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
engine = sqlalchemy.create_engine(os.environ["ADDRESS"].replace("postgres:", "postgresql+psycopg:"))
def work(lease):
    while not lease.wait(0.02):
        with engine.begin() as connection:
            # So the places are in the order of the commits.
            connection.exec_driver_sql("select pg_advisory_xact_lock(1)")
            connection.exec_driver_sql(f"insert into led values ({{lease.token.number}}, {{os.getpid()}})")
fencegate.Client(engine).lead({fence!r}, work, ttl=1)
"""
    networks = [Network() for _ in range(3)]
    processes = [python(program, ADDRESS=network.url) for network in networks]
    candidates = {
        process.pid: (process, network) for process, network in zip(processes, networks, strict=True)
    }
    latest = "select coalesce((select {} from led order by place desc limit 1), 0)"

    def next_leader(after: int = 0) -> tuple[subprocess.Popen[str], Network]:
        eventually(lambda: sql(latest.format("pid")) not in (0, after))
        return candidates[sql(latest.format("pid"))]

    try:
        paused, _ = next_leader()
        paused.send_signal(signal.SIGSTOP)
        killed, _ = next_leader(paused.pid)
        paused.send_signal(signal.SIGCONT)
        killed.kill()
        next_leader(killed.pid)
        restart_postgres()
        place = sql(latest.format("place"))
        eventually(lambda: sql(latest.format("place")) > place)
        isolated, network = next_leader()
        with network.cut_off():
            last, _ = next_leader(isolated.pid)
        last.terminate()
        assert last.wait() == 0
    finally:
        for process in processes:
            process.kill()
            process.communicate()
    numbers = sql("select array_agg(n order by place) from led")
    assert numbers == sorted(numbers)
    assert len(set(numbers)) >= 4


def test_async_leader_is_cancelled_and_stands_again(fence: str, sql: Sql) -> None:
    events: list[str] = []

    async def work(lease: Lease) -> int:
        events.append("begin")
        if len(events) == 1:
            sql("select fencegate.force_release(%s)", fence)
            try:
                await asyncio.sleep(60)
            finally:
                await asyncio.sleep(0.7)
                events.append("end")
        return lease.token.number

    assert asyncio.run(Client(URL).lead(fence, work, ttl=3)) == 2
    assert events == ["begin", "end", "begin"]
    with pytest.raises(FileNotFoundError):
        Client(URL).lead(fence, lambda: open(f"missing-{fence}"))


def test_leader_with_django_gets_a_new_connection(fence: str, sql: Sql) -> None:
    terms: list[int] = []

    def work(lease: Lease) -> int:
        terms.append(Invoice.objects.count() if not terms else 0)
        assert len(terms) < 3
        if len(terms) == 1:
            sql("select pg_terminate_backend(%s, 9000)", connection.connection.info.backend_pid)
        return Invoice.objects.count()

    assert Client(connection).lead(fence, work) == 9


def count_terms(locks, fence, fail):
    "the work fails in its first term only"
    terms = []

    def work(lease):
        terms.append(lease)
        if len(terms) == 1:
            fail(lease)
        return len(terms)

    return locks.lead(fence, work)


def disconnect(engine):
    with engine.connect() as own:
        own.exec_driver_sql(DISCONNECT)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_only_a_broken_connection_of_the_own_engine_is_an_outage(driver, fence):
    engine = make_engine(driver)
    assert count_terms(Client(engine), fence, lambda _: disconnect(engine)) == 2
    for other in (make_engine(driver), sa.create_engine("sqlite://")):
        with pytest.raises(sa.exc.OperationalError):
            count_terms(Client(engine), fence, lambda _, other=other: disconnect(other))


def test_outage_that_the_work_has_wrapped_is_an_outage(fence):
    def fail(_):
        try:
            disconnect(engine)
        except sa.exc.DBAPIError as error:
            raise RuntimeError("the work has failed") from error

    engine = make_engine()
    assert count_terms(Client(engine), fence, fail) == 2


def test_loss_of_another_lock_begins_a_new_term(fence, steal):
    def fail(_):
        with Client(URL).lock(fence + "inner"):
            steal(fence + "inner")

    assert count_terms(Client(URL), fence, fail) == 2


def test_loss_of_an_inner_lock_begins_a_new_term_even_if_its_token_was_adopted(fence, steal):
    def fail(_):
        with locks.lock(fence + "inner") as inner, ThreadPoolExecutor() as pool:
            steal(inner.name)
            pool.submit(pay_with_token, locks, engine, inner).result()

    engine = make_engine()
    locks = Client(engine)
    assert count_terms(locks, fence, fail) == 2


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("others", [[], ["another"]])
def test_loss_of_an_acquired_and_adopted_lock_begins_a_new_term(is_async, others, fence, sql):
    engine, inners = make_engine(), []
    locks = Client(engine)

    def work(_):
        inners.append(
            inner := locks.lock(fence + "inner", *(fence + name for name in others)).acquire(guard=False)
        )
        try:
            if len(inners) == 1:
                sql("select fencegate.force_release(%s)", fence + "inner")
            with locks.adopt(fence + "inner", inner.tokens[fence + "inner"]):
                pay(engine)
        finally:
            inner.release()

    async def async_work(lease):
        work(lease)

    asyncio.run(locks.lead(fence, async_work)) if is_async else locks.lead(fence, work)
    assert len(inners) == 2


def test_refusal_of_the_adopted_token_of_an_earlier_term_is_raised(fence, sql):
    engine, terms = make_engine(), []
    locks = Client(engine)

    def work(lease):
        terms.append(lease)
        assert len(terms) <= 2
        if len(terms) == 1:
            sql("select fencegate.force_release(%s)", fence)
        with fencegate.unguarded():
            pay_with_token(locks, engine, terms[0])

    with pytest.raises(LeaseLost):
        locks.lead(fence, work)
    assert len(terms) == 2


def test_refusal_of_the_own_token_begins_a_new_term_even_if_it_was_adopted(fence, sql):
    def fail(lease):
        sql("select fencegate.force_release(%s)", fence)
        with fencegate.unguarded():
            pay_with_token(locks, engine, lease)

    engine = make_engine()
    locks = Client(engine)
    assert count_terms(locks, fence, fail) == 2


def pay_with_token(locks, engine, lease):
    with locks.adopt(lease.name, lease.token):
        pay(engine)


@pytest.mark.parametrize("stale", ["adopted", "adopted in asyncio", "outer", "released"])
def test_refusal_that_a_new_term_would_repeat_is_raised(stale, fence, steal):
    engine, terms = make_engine(), []
    locks = Client(engine)

    def work(lease):
        assert not terms
        terms.append(lease)
        if stale == "outer":
            steal(fence + "other")
            outer.wrap(pay)(engine)
        with locks.lock(fence + "former") as former:
            pass
        if stale == "released":
            former.wrap(pay)(engine)
        pay_with_token(locks, engine, former)

    async def async_work(lease):
        work(lease)

    outer = locks.lock(fence + "other").acquire(guard=False)
    with pytest.raises(LeaseLost):
        asyncio.run(locks.lead(fence, async_work)) if "asyncio" in stale else locks.lead(fence, work)
    outer.release()


def test_outage_that_the_work_has_recorded_and_quoted_is_an_outage(fence):
    def fail(_):
        try:
            disconnect(engine)
        except sa.exc.DBAPIError as error:
            pay(engine)
            raise RuntimeError(f"the work has failed: {error}") from None

    engine = make_engine()
    assert count_terms(Client(engine), fence, fail) == 2


def test_task_group_hides_neither_a_loss_nor_an_outage(fence, sql):
    engine, terms = make_engine(), []

    async def task():
        if len(terms) in (1, 3):
            sql("select fencegate.force_release(%s)", fence)
        if len(terms) == 2:
            disconnect(engine)
        if len(terms) == 3:  # This term is cancelled.
            with contextlib.suppress(LeaseLost):
                pay(engine)
            await asyncio.Event().wait()
        pay(engine)

    async def work(lease):
        terms.append(lease)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(task())

    asyncio.run(Client(engine).lead(fence, work))
    assert len(terms) == 4


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize(
    "url", [URL.replace("postgres@", "missing@"), URL + "_missing"], ids=["role", "database"]
)
def test_rejected_login_ends_the_campaign(fence, driver, url):
    with pytest.raises(sa.exc.DBAPIError, match="does not exist"):
        Client(make_engine(driver, url=url)).lead(fence, pytest.fail)


@pytest.mark.parametrize("driver", [*DRIVERS, None])
def test_login_that_has_worked_may_be_rejected_for_a_while(
    fence: str, driver: str | None, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    """The client's own connection stays open, so only the work meets the rejection."""
    role = f"leader_{fence}"
    sql(f"create role {role} login; grant usage on schema fencegate to {role}")
    url = URL.replace("postgres@", f"{role}@")

    def program(engine: sa.engine.Engine) -> None:
        def fail(_: Lease) -> None:
            sql(f"alter role {role} nologin")
            engine.connect()

        assert count_terms(Client(engine if driver else url), fence, fail) == 2

    run_blocking(make_engine(driver or "psycopg", url=url), program)
    assert "not permitted to log in" in caplog.text


def test_rejection_of_another_login_is_an_error_of_the_work(fence: str) -> None:
    with pytest.raises(psycopg.OperationalError, match="does not exist"):
        count_terms(Client(URL), fence, lambda _: psycopg.connect(URL, user="missing"))


@pytest.mark.parametrize("driver", DRIVERS)
def test_timeout_of_an_idle_transaction_is_a_broken_connection(fence: str, driver: str, sql: Sql) -> None:
    def program(engine: sa.engine.Engine) -> None:
        def fail(_: Lease) -> None:
            with engine.begin() as own:
                process = own.exec_driver_sql("select pg_backend_pid()").scalar()
                own.exec_driver_sql("set idle_in_transaction_session_timeout = 50")
                eventually(lambda: not sql("select count(*) from pg_stat_activity where pid = %s", process))

        assert count_terms(Client(engine), fence, fail) == 2

    run_blocking(make_engine(driver), program)


def test_asyncpg_between_a_fatal_error_and_the_disconnection(fence: str) -> None:
    """In that moment, asyncpg raises an InternalClientError."""
    terms: list[Lease] = []

    async def work(lease: Lease) -> None:
        terms.append(lease)
        if len(terms) > 1:
            return
        others = set(network.connections)
        async with engine.begin() as own:
            await own.exec_driver_sql("select 1")
            (client,) = network.connections.keys() - others
            client.sendall(fatal_error("57P01"))
            await asyncio.sleep(0.1)

    with Network() as network:
        engine = make_engine("asyncpg", url=network.url)
        asyncio.run(Client(engine).lead(fence, work, ttl=600))
    assert len(terms) == 2


def test_broken_connection_that_no_guard_watches_is_an_outage(fence):
    def fail(lease):
        with psycopg.connect(URL) as own:
            lease.enter(own)
            own.execute(DISCONNECT)

    assert count_terms(Client(URL), fence, fail) == 2


def test_network_error_of_the_work_is_an_outage_if_the_client_is_cut_off_too(fence, caplog):
    network = Network()

    def end_the_outage():
        eventually(lambda: "campaigning again" in caplog.text)
        network.come_back()

    def fail(_):
        network.go_down()
        threading.Thread(target=end_the_outage, daemon=True).start()
        raise ConnectionResetError

    assert count_terms(Client(network.url), fence, fail) == 2


@pytest.mark.usefixtures("unpaid")
def test_all_threads_guards_the_jobs_of_a_scheduler(fence, sql, steal):
    engine, scheduler, results = make_engine(), BackgroundScheduler(), queue.Queue()

    def attempt(number, context):
        try:
            with context():
                results.put(pay(engine, number))
        except LeaseLost:
            results.put("refused")

    def run_job(number, context=contextlib.nullcontext):
        scheduler.add_job(attempt, args=[number, context], misfire_grace_time=None)
        return results.get(timeout=60) or "written"

    def work(lease):
        if scheduler.running:
            assert run_job(5) == "written"
            return
        scheduler.start()
        assert run_job(1) == "written"
        steal(fence)
        assert run_job(2) == "refused"
        assert run_job(3, fencegate.unguarded) == "written"
        pool.submit(between_the_terms, lease)

    def between_the_terms(lease):
        eventually(lambda: sql("select waiting from fencegate.fences where name = %s", fence))
        run_job(4)
        sql("select fencegate.force_release(%s)", fence)

    with ThreadPoolExecutor() as pool:
        Client(engine).lead(fence, work, all_threads=True)
    assert run_job(6) == "written"
    scheduler.shutdown()
    assert sql(PAID) == [1, 3, 5, 6]


@pytest.mark.usefixtures("unpaid")
def test_threads_stay_refused_after_the_leader_has_exited(fence, sql):
    engine = make_engine()

    async def work():
        raise SystemExit

    with pytest.raises(SystemExit):
        asyncio.run(Client(engine).lead(fence, work, all_threads=True))
    with ThreadPoolExecutor() as pool:
        with pytest.raises(LeaseLost):
            pool.submit(pay, engine, 1).result()
        pay(engine, 2)
        Client(engine).lead(fence, lambda: pool.submit(pay, engine, 3).result(), all_threads=True)
    assert sql(PAID) == [2, 3]


@pytest.mark.parametrize(("all_threads", "warnings"), [(None, 1), (False, 0), (True, 0)])
def test_thread_without_the_lease_is_reported_once(all_threads, warnings, fence, caplog):
    engine, other = make_engine(), make_engine()
    Client(other)

    def reports():
        return sum("all_threads=True" in line for line in caplog.messages)

    def work(lease):
        with ThreadPoolExecutor() as pool:
            pool.submit(lease.wrap(pay), engine).result()
            pool.submit(fencegate.unguarded()(pay), engine).result()
            pool.submit(pay, other).result()
            pool.submit(pay, engine).result()
        assert reports() == 0
        is_leading.set()
        older_thread.join()

    is_leading = threading.Event()
    older_thread = threading.Thread(target=lambda: is_leading.wait(60) and (pay(engine), pay(engine)))
    older_thread.start()
    Client(engine).lead(fence, work, all_threads=all_threads)
    assert reports() == warnings
