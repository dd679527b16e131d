"""Threads and the tasks of executors borrow the lease of the block that starts them."""

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest
import sqlalchemy as sa
from apscheduler.schedulers.background import BackgroundScheduler
from asgiref.sync import async_to_sync
from conftest import URL, eventually
from support import DRIVERS, Sql, Steal, make_engine, pay, python, run_blocking

from fencegate import Client, Lease, LeaseLost, OpenTransaction, held, unguarded

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array(select id from invoice where paid order by id)"
FAILURES = "select count(*) from fencegate.history where fence = %s and outcome = 'failed'"
ENGINE_URL = URL.replace("postgres:", "postgresql+psycopg:")

Work = Callable[[], object]


@pytest.fixture
def engine() -> Iterator[sa.Engine]:
    yield (engine := sa.create_engine(ENGINE_URL))
    engine.dispose()


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        yield executor


def payment(engine: sa.Engine, number: int) -> Work:
    """The rows tell whether it was refused."""

    def work() -> None:
        with contextlib.suppress(LeaseLost):
            pay(engine, number)

    return work


def join(thread: threading.Thread) -> None:
    thread.start()
    thread.join()


def in_subclass(work: Work) -> None:
    class Worker(threading.Thread):
        def run(self) -> None:
            work()

    join(Worker())


def in_thread_pool(work: Work) -> None:
    with ThreadPool(1) as pool:
        pool.apply(work)


def in_new_executor(work: Work) -> None:
    with ThreadPoolExecutor() as executor:
        list(executor.map(lambda _: work(), [1]))


async def in_executor_of_loop(work: Work) -> None:
    await asyncio.get_running_loop().run_in_executor(None, work)


WAYS: dict[str, Callable[[Work], None]] = {
    "thread": lambda work: join(threading.Thread(target=work)),
    "subclass": in_subclass,
    "timer": lambda work: join(threading.Timer(0, work)),
    "thread of a thread": lambda work: in_subclass(lambda: in_subclass(work)),
    "ThreadPool": in_thread_pool,
    "executor": in_new_executor,
    "run_in_executor": lambda work: asyncio.run(in_executor_of_loop(work)),
}


class LazyWorker:
    """A thread that starts at its first use, and then serves any caller, as a log listener does."""

    def __init__(self) -> None:
        self._queue: queue.Queue[Work] = queue.Queue()
        self._thread = threading.Thread(target=self._serve, daemon=True)

    def run(self, work: Work) -> None:
        if not self._thread.is_alive():
            self._thread.start()
        self._queue.put(work)
        self._queue.join()

    def _serve(self) -> None:
        while True:
            self._queue.get()()
            self._queue.task_done()


@pytest.mark.parametrize("way", WAYS)
def test_work_writes_until_a_takeover(
    way: str, engine: sa.Engine, fence: str, steal: Steal, sql: Sql
) -> None:
    with pytest.raises(LeaseLost), Client(engine).lock(fence):
        WAYS[way](payment(engine, 1))
        steal(fence)
        WAYS[way](payment(engine, 2))
        with unguarded():
            WAYS[way](payment(engine, 3))
    assert sql(PAID) == [1, 3]


@pytest.mark.parametrize("is_older", [False, True], ids=["new worker", "older worker"])
def test_executor_serves_other_code_during_a_lost_lock(
    is_older: bool, engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, steal: Steal, sql: Sql
) -> None:
    if is_older:
        executor.submit(int).result()
    with pytest.raises(LeaseLost), Client(engine).lock(fence):
        steal(fence)
        executor.submit(payment(engine, 1)).result()
        with unguarded():
            executor.submit(payment(engine, 2)).result()
    assert sql(PAID) == [2]


def in_block(locks: Client, fence: str, work: Work) -> None:
    with locks.lock(fence):
        work()


def in_failing_block(locks: Client, fence: str, work: Work) -> None:
    with contextlib.suppress(KeyError), locks.lock(fence):
        work()
        raise KeyError


def in_block_that_releases(locks: Client, fence: str, work: Work) -> None:
    with locks.lock(fence) as lease:
        work()
        lease.release()


def without_block(locks: Client, fence: str, work: Work) -> None:
    lease = locks.lock(fence).acquire(guard=False)
    lease.wrap(work)()
    lease.release()


HOLDERS: dict[str, Callable[[Client, str, Work], object]] = {
    "block": in_block,
    "failing block": in_failing_block,
    "block that releases": in_block_that_releases,
    "acquire": without_block,
    "job": lambda locks, fence, work: locks.once_for(fence, "2026-01-01", work),
}


@pytest.mark.parametrize("is_lost", [False, True], ids=["held", "lost"])
@pytest.mark.parametrize("holder", HOLDERS)
def test_work_that_outlasts_the_lock(
    holder: str,
    is_lost: bool,
    engine: sa.Engine,
    executor: ThreadPoolExecutor,
    fence: str,
    steal: Steal,
    sql: Sql,
) -> None:
    """Only an executor's task is refused, and only after a loss, which the release is the first to see."""
    worker, has_ended = LazyWorker(), threading.Event()

    def start() -> None:
        worker.run(int)
        executor.submit(lambda: has_ended.wait(60) and payment(engine, 1)())
        if is_lost:
            steal(fence)

    with contextlib.suppress(LeaseLost):
        HOLDERS[holder](Client(engine), fence, start)
    has_ended.set()
    executor.shutdown()
    worker.run(payment(engine, 2))
    assert sql(PAID) == ([2] if is_lost else [1, 2])


def test_tasks_that_race_with_the_release_all_write(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks = Client(engine)
    for round_trips in [0, 1, 2, 3] * 10:
        with locks.lock(fence):
            task = executor.submit(pay, engine, 1)
            for _ in range(round_trips):
                locks.holder(fence)
        assert task.exception() is None
    assert sql(PAID) == [1]


def begin_payment(engine: sa.Engine, executor: ThreadPoolExecutor, before_commit: Work) -> Future[None]:
    """Returns when the task has written."""
    has_written = threading.Event()

    def task() -> None:
        with engine.begin() as connection:
            connection.exec_driver_sql("update invoice set paid = true where id = 1")
            has_written.set()
            before_commit()

    future = executor.submit(task)
    assert has_written.wait(60)
    return future


def test_open_transaction_of_a_task_delays_the_release(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks, may_commit = Client(engine), threading.Event()
    try:
        with engine.connect() as reader, locks.lock(fence, ttl=600):
            reader.exec_driver_sql("select 1")
            task = begin_payment(engine, executor, may_commit.wait)
        assert locks.holder(fence) is not None
    finally:
        may_commit.set()
    task.result()
    eventually(lambda: locks.holder(fence) is None)
    assert (sql(PAID), sql(FAILURES, fence)) == ([1], 0)


def test_task_with_a_lock_of_its_own_outlasts_its_dispatcher(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks, has_written, may_commit = Client(engine), threading.Event(), threading.Event()

    def task() -> None:
        with locks.lock(fence + "own"), engine.begin() as connection:
            connection.exec_driver_sql("update invoice set paid = true where id = 1")
            has_written.set()
            may_commit.wait()

    try:
        with locks.lock(fence, ttl=600):
            future = executor.submit(task)
            assert has_written.wait(60)
    finally:
        may_commit.set()
    future.result()
    eventually(lambda: locks.holder(fence) is None)
    assert (sql(PAID), sql(FAILURES, fence)) == ([1], 0)


@pytest.mark.parametrize("query", ["select count(*) from invoice", "select lower('A') where 1 in (1)"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_open_read_of_a_task_delays_nothing(
    driver: str, query: str, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks = Client(engine := make_engine(driver))
    with engine.connect() as connection:
        with locks.lock(fence, ttl=600):
            executor.submit(connection.exec_driver_sql, query).result()
        with Client(URL).lock(fence, wait=0):
            pass
        executor.submit(connection.exec_driver_sql, "update invoice set paid = true where id = 1").result()
        connection.commit()
    assert sql(PAID) == [1]


@pytest.fixture
def writing_queries(sql: Sql) -> Iterator[None]:
    for table in ("invoice", "billed"):
        body = f"update {table} set paid = true where id = 1 returning id"
        sql(f"create function pay_{table}() returns int language sql as '{body}'")
    sql("create view paying as select pay_invoice()")
    yield
    sql("drop function pay_invoice, pay_billed cascade")
    sql("select fencegate.force_release('billed')")


@pytest.mark.usefixtures("writing_queries")
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize(
    "write", ["update invoice set paid = true", "select pay_invoice()", "select * from paying"]
)
def test_stale_write_after_a_tasks_read_is_refused(
    write: str, driver: str, executor: ThreadPoolExecutor, fence: str, steal: Steal, sql: Sql
) -> None:
    def task(engine: sa.Engine) -> None:
        with engine.begin() as connection:
            assert connection.exec_driver_sql("select count(*) from invoice").scalar()
            steal(fence)
            connection.exec_driver_sql(write)

    engine = make_engine(driver)
    with pytest.raises(LeaseLost), Client(engine).lock(fence):
        error = executor.submit(run_blocking, engine, task).exception()
    assert (isinstance(error, LeaseLost), sql(PAID)) == (True, [])


@pytest.mark.usefixtures("writing_queries")
def test_function_that_a_task_selects_can_write_a_protected_table(
    engine: sa.Engine, executor: ThreadPoolExecutor
) -> None:
    with Client(engine).lock("billed"), engine.connect() as connection:
        assert executor.submit(connection.scalar, sa.text("select public.pay_billed()")).result() == 1


def test_threads_transaction_that_has_read_stays_refused_after_a_loss(
    engine: sa.Engine, fence: str, steal: Steal, sql: Sql
) -> None:
    worker = LazyWorker()

    def write() -> None:
        with contextlib.suppress(LeaseLost, sa.exc.OperationalError):
            connection.exec_driver_sql("update invoice set paid = true where id = 1")
            connection.commit()
        connection.close()

    with pytest.raises(LeaseLost), Client(engine).lock(fence):
        connection = engine.connect()
        worker.run(lambda: connection.exec_driver_sql("select 1"))
        steal(fence)
    worker.run(write)
    worker.run(payment(engine, 2))
    assert sql(PAID) == [2]


@pytest.mark.parametrize("method", ["apply_async", "map_async", "starmap_async", "imap", "imap_unordered"])
def test_task_of_a_thread_pool_stays_refused_after_a_loss(
    method: str, engine: sa.Engine, fence: str, steal: Steal, sql: Sql
) -> None:
    has_ended = threading.Event()
    with pytest.raises(LeaseLost), Client(engine).lock(fence):
        pool = ThreadPool(1)
        getattr(pool, method)(lambda _: has_ended.wait(60) and payment(engine, 1)(), [(1,)])
        steal(fence)
    has_ended.set()
    pool.apply(payment(engine, 2))
    pool.terminate()
    assert sql(PAID) == [2]


@pytest.mark.parametrize("remedy", ["finally", "wrap"])
def test_remedy_for_a_join_that_a_loss_would_skip(
    remedy: str, engine: sa.Engine, fence: str, steal: Steal, sql: Sql
) -> None:
    may_write = threading.Event()

    def work() -> None:
        may_write.wait(60)
        payment(engine, 1)()

    with pytest.raises(LeaseLost), Client(engine).lock(fence) as lease:
        (thread := threading.Thread(target=lease.wrap(work) if remedy == "wrap" else work)).start()
        try:
            steal(fence)
            pay(engine, 2)
        finally:
            if remedy == "finally":
                may_write.set()
                thread.join()
    may_write.set()
    thread.join()
    assert sql(PAID) == []


def test_holders_own_open_write_is_an_error_beside_that_of_a_task(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str
) -> None:
    may_commit = threading.Event()
    try:
        with engine.connect() as writer, pytest.raises(OpenTransaction), Client(engine).lock(fence):
            writer.exec_driver_sql("update invoice set paid = true where id = 2")
            begin_payment(engine, executor, may_commit.wait)
    finally:
        may_commit.set()


@pytest.mark.parametrize("exactly_once", [False, True])
def test_job_is_done_although_its_task_commits_late(
    exactly_once: bool, engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    def job(lease: Lease) -> Future[None]:
        if exactly_once:
            with engine.begin() as connection:
                lease.complete(connection)
        # Longer than the client and Postgres wait for the commit of any other transaction.
        return begin_payment(engine, executor, lambda: sql("select pg_sleep(1.5)"))

    locks = Client(engine)
    locks.once_for(fence, "2026-01-01", job, exactly_once=exactly_once, ttl=600).value.result()
    assert sql(PAID) == [1]
    assert locks.once_for(fence, "2026-01-01", pytest.fail, wait=60).reason == "done"


def test_task_can_wait_for_the_lock_that_it_has_borrowed(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks = Client(engine)
    with locks.lock(fence):
        follow_up = executor.submit(locks.lock(fence)(pay), engine, 1)
        eventually(lambda: sql("select waiting from fencegate.fences where name = %s", fence))
    follow_up.result(60)
    assert sql(PAID) == [1]


def test_wrap_keeps_a_borrowed_lease_only_for_its_block(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, sql: Sql
) -> None:
    locks = Client(engine)
    own = locks.lock(fence + "own").acquire(guard=False)
    with locks.lock(fence) as borrowed:
        wrapped_held, wrapped_pay = executor.submit(lambda: (own.wrap(held), own.wrap(pay))).result()
        assert wrapped_held() == (borrowed, own)
    wrapped_pay(engine, 1)
    assert (sql(PAID), own.release()) == ([1], True)


def test_async_to_sync_leaves_no_loan_in_its_caller(
    engine: sa.Engine, executor: ThreadPoolExecutor, fence: str, steal: Steal
) -> None:
    def request() -> tuple[Lease, ...]:
        with pytest.raises(LeaseLost), Client(engine).lock(fence):
            async_to_sync(asyncio.sleep)(0)
            steal(fence)
        return held()

    assert executor.submit(request).result() == ()


def test_scheduler_of_a_leader_is_guarded(engine: sa.Engine, fence: str, steal: Steal, sql: Sql) -> None:
    terms: list[Lease] = []

    def run_job(scheduler: Any, number: int) -> None:
        has_run = threading.Event()
        scheduler.add_job(lambda: (payment(engine, number)(), has_run.set()), misfire_grace_time=None)
        assert has_run.wait(60)

    def work(lease: Lease) -> None:
        terms.append(lease)
        (scheduler := BackgroundScheduler()).start()
        run_job(scheduler, len(terms))
        if len(terms) == 1:
            sql("select fencegate.force_release(%s)", fence)
            run_job(scheduler, 9)
        scheduler.shutdown()

    Client(engine).lead(fence, work)
    assert sql(PAID) == [1, 2]


def test_thread_borrows_nothing_with_all_threads_false(engine: sa.Engine, fence: str) -> None:
    seen: list[tuple[Lease, ...]] = []
    Client(engine).lead(fence, lambda: in_subclass(lambda: seen.append(held())), all_threads=False)
    assert seen == [()]


def test_timer_with_a_start_of_its_own_borrows(fence: str) -> None:
    """OpenTelemetry's instrumentation of threads leaves Timer like this."""
    program = f"""
import fencegate, threading
threading.Timer.start = threading.Thread.start
with fencegate.Client({URL!r}).lock({fence!r}):
    (timer := threading.Timer(0, lambda: print(len(fencegate.held())))).start()
    timer.join()
"""
    assert python(program).communicate()[0] == "1\n"


@pytest.mark.parametrize("inherits", ["0", "1"])
def test_leader_guards_the_same_threads_if_they_inherit_their_context(
    inherits: str, fence: str, sql: Sql
) -> None:
    """Free-threaded builds of Python set this option by default."""
    program = f"""
import concurrent.futures, fencegate, queue, sqlalchemy, threading
engine = sqlalchemy.create_engine({ENGINE_URL!r})
executor, numbers, terms = concurrent.futures.ThreadPoolExecutor(1), queue.Queue(), []

def pay(number):
    with engine.begin() as connection:
        connection.exec_driver_sql(f"update invoice set paid = true where id = {{number}}")

worker = threading.Thread(target=lambda: pay(numbers.get()))

def work(lease):
    terms.append(lease)
    if len(terms) == 2:
        numbers.put(2)
        return worker.join()
    worker.start()
    with fencegate.unguarded():
        executor.submit(int).result()
        with engine.begin() as connection:
            connection.exec_driver_sql("select fencegate.force_release('{fence}')")
    executor.submit(pay, 1).exception()
    pay(3)

fencegate.Client(engine).lead({fence!r}, work, all_threads=True)
"""
    with python(program, PYTHON_THREAD_INHERIT_CONTEXT=inherits) as leader:
        assert leader.wait(60) == 0
    assert sql(PAID) == [2]
