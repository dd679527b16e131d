"""Once, at most N, a longest hold, and the history of it all."""

import asyncio
import contextlib
import datetime
import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import celery
import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from conftest import URL, eventually
from support import Sql, Steal, command, make_engine, pay, python

import fencegate
from fencegate import Client, Lease, LeaseLost, LockHeld, Once

OUTCOMES = "select array_agg(outcome order by number) from fencegate.history where fence = %s"


def test_once_passes_errors_of_the_work_on(fence: str, sql: Sql) -> None:
    def work() -> None:
        raise LockHeld("of another lock")

    with pytest.raises(LockHeld, match="another lock"):
        Client(URL).once(fence, 600, work)
    assert sql(OUTCOMES, fence) == ["failed"]
    with pytest.raises(TypeError, match="would run after the lock"):
        Client(URL).once(fence + "async", 600, lambda: asyncio.sleep(0))


def test_job_that_exits_in_the_middle_has_failed(fence: str, sql: Sql) -> None:
    with pytest.raises(SystemExit):
        Client(URL).once(fence, 600, lambda: sys.exit(0))
    assert sql(OUTCOMES, fence) == ["failed"]


def test_once_that_stops_at_max_hold_has_failed_but_returns(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    assert Client(URL).once(fence, 600, lambda lease: lease.wait(), max_hold=0.1) == Once(True, True)
    assert "counts as failed: its lock was held for longer than max_hold" in caplog.text
    assert sql(OUTCOMES, fence) == ["failed"]
    assert Client(URL).once(fence, 600, pytest.fail).reason == "failed"


def test_max_hold_hides_neither_a_takeover_nor_an_open_write(fence: str, steal: Steal) -> None:
    engine = make_engine()
    with pytest.raises(LeaseLost):
        Client(engine).once(fence, 600, lambda lease: lease.wait() and steal(fence), max_hold=0.1)

    def forget(lease: Lease) -> None:
        connection.exec_driver_sql("update invoice set paid = paid")
        lease.wait()

    with engine.connect() as connection, pytest.raises(fencegate.OpenTransaction):
        Client(engine).once(fence + "open", 600, forget, max_hold=0.1)


def test_once_as_a_decorator_of_async_work(fence: str) -> None:
    @Client(URL).once(fence + ":{customer}", datetime.timedelta(hours=1))
    async def bill(customer: int) -> str:
        return fencegate.held()[0].name

    results = [asyncio.run(bill(customer)) for customer in (1, 2, 1)]
    assert results == [Once(True, fence + ":1"), Once(True, fence + ":2"), Once(False, reason="done")]


JOBS, TICKS = 10, 5
JOB_MODULE = f"""
import os, celery, fencegate, sqlalchemy
app = celery.Celery(broker=os.environ["REDIS_URL"])
engine = sqlalchemy.create_engine({URL.replace("postgres:", "postgresql+psycopg:")!r})
locks = fencegate.Client(engine)
def note(name, tick, ran):
    with engine.begin() as connection:
        connection.exec_driver_sql("insert into tick values (%s, %s, %s)", (name, tick, ran))
@app.task(name="job")
def job(name, tick):
    if not locks.once(name, 600, lambda: note(name, tick, True)):
        note(name, tick, False)
"""


@contextlib.contextmanager
def apscheduler_instances() -> Iterator[list[Callable[..., object]]]:
    with contextlib.ExitStack() as stack:
        instances = []
        for _ in range(2):
            exec(JOB_MODULE, module := {"__name__": "jobs"})
            scheduler = BackgroundScheduler(job_defaults={"misfire_grace_time": None})
            scheduler.start()
            stack.callback(scheduler.shutdown)
            instances.append(functools.partial(scheduler.add_job, module["job"].run, "date"))
        yield instances


@contextlib.contextmanager
def celery_instances() -> Iterator[list[Callable[..., object]]]:
    """Two senders, as two beat processes are, and a worker with the prefork pool."""
    options = "'-c2', '-lerror', '--without-mingle', '--without-gossip', '--without-heartbeat'"
    with python(f"{JOB_MODULE}\napp.worker_main(['worker', {options}])") as worker:
        try:
            senders = [celery.Celery(broker=os.environ["REDIS_URL"]) for _ in range(2)]
            yield [functools.partial(sender.send_task, "job") for sender in senders]
        finally:
            worker.terminate()


@pytest.mark.parametrize("instances", [apscheduler_instances, celery_instances])
def test_two_instances_run_each_tick_once(instances: Any, fence: str, sql: Sql) -> None:
    """50 ticks, and the second instance is 200 ms late. The test ends each period, in place of waiting."""
    sql("drop table if exists tick; create table tick (name text, tick int, ran bool)")
    with instances() as both:
        for tick in range(TICKS):
            for send in both:
                for job in range(JOBS):
                    send([f"{fence}:{job}", tick])
                time.sleep(0.2)
            eventually(lambda: sql("select count(*) from tick") == 2 * JOBS * (tick + 1))  # noqa: B023
            eventually(lambda: not sql("select bool_or(held) from fencegate.fences where name ^@ %s", fence))
            sql("update fencegate.current_token set granted_at = now() - once where name ^@ %s", fence)
    assert sql("select array[count(*), count(distinct (name, tick))] from tick where ran") == [50, 50]


@pytest.mark.usefixtures("unpaid")
def test_limit(fence: str, sql: Sql, steal: Steal) -> None:
    engine = make_engine()
    locks, together = Client(engine), threading.Barrier(3)

    def acquire(_: int) -> Lease:
        together.wait()
        return locks.lock(fence, limit=3, wait=0).acquire(guard=False)

    with ThreadPoolExecutor(3) as pool:
        first, second, third = sorted(pool.map(acquire, range(3)), key=lambda lease: lease.name)
        with pytest.raises(LockHeld, match="all 3 slots"):
            locks.lock(fence, limit=3, wait=0).acquire(guard=False)
        steal(first.name)
        with pytest.raises(LeaseLost):
            first.wrap(pay)(engine, 1)
        second.wrap(pay)(engine, 2)
        waiter = pool.submit(locks.lock(fence, limit=3).acquire, guard=False)
        third.release()
        assert waiter.result().name == f"{fence}.slot-3"
    assert waiter.result().release() and second.release()
    assert sql("select array_agg(id) from invoice where paid") == [2]


@pytest.mark.parametrize("option", ["ttl", "limit", "once", "max_hold"])
@pytest.mark.parametrize("value", [0, -1, float("nan"), "soon"])
def test_bad_options_are_named(option: str, value: Any) -> None:
    with pytest.raises(ValueError, match=f"^{option} "):
        Client(URL).lock("billing", **{option: value})
    with pytest.raises(ValueError, match=r"^period "):
        Client(URL).once("billing", value)


def test_status_and_history(fence: str) -> None:
    locks = Client(URL)
    with pytest.raises(KeyError), locks.lock(fence, label="two\x1b[2J\nlines"):
        assert "two\ufffd[2J\ufffdlines" in command("status", fence).stdout
        raise KeyError
    missing = command("history", fence, "--expect", "25h")
    assert (missing.returncode, "failed" in missing.stdout) == (1, True)
    assert "has succeeded in the last 1day 1h" in missing.stderr
    assert "except those of jobs" in missing.stderr
    locks.once(fence, 600, time.monotonic)
    assert command("history", fence, "--expect", "1d 1h").returncode == 0
    assert command("history", fence, "--expect", "0.001").returncode == 1
    assert "--expect: write a time above zero" in command("history", fence, "--expect", "0s").stderr
