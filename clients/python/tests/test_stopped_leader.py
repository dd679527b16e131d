"""The option `stop` of `lead`."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from conftest import URL, eventually
from support import Network, Sql, make_engine, pay, python

from fencegate import Client, Lease, LeaseLost

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array_agg(id order by id) from invoice where paid"
WAITERS = "select count(*) from fencegate.waiter where fence = %s"
IS_HELD = "select held from fencegate.fences where name = %s"
CANDIDATE = """
import os, signal, threading, fencegate
stop = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
print(fencegate.Client(os.environ["DATABASE_URL"]).lead(os.environ["FENCE"], lambda: "led", stop=stop))
"""


def test_signal_handler_stops_a_candidate(fence: str, sql: Sql) -> None:
    with Client(URL).lock(fence, ttl=600), python(CANDIDATE, FENCE=fence) as candidate:
        eventually(lambda: sql(WAITERS, fence))
        candidate.send_signal(signal.SIGTERM)
        assert candidate.communicate(timeout=60)[0] == "None\n"
    assert candidate.returncode == 0
    assert not sql(IS_HELD, fence)


def test_stop_does_not_wait_for_a_blocked_request_and_gives_its_lease_back(fence: str, sql: Sql) -> None:
    locks, stop = Client(URL), threading.Event()
    first = locks.lock(fence).acquire()
    first.release()
    with ThreadPoolExecutor() as threads, psycopg.connect(URL) as blocker:
        blocker.execute("select from fencegate.current_token where name = %s for update", [fence])
        candidate = threads.submit(locks.lead, fence, pytest.fail, stop=stop, ttl=600)
        eventually(lambda: sql("select count(*) from pg_locks where not granted"))
        stop.set()
        assert candidate.result(4) is None  # Postgres ends the request only after five seconds.
    eventually(lambda: sql("select number from fencegate.fence_state(%s)", fence) > first.token.number)
    eventually(lambda: not sql(IS_HELD, fence))


def test_candidate_stops_during_an_outage(fence: str, caplog: pytest.LogCaptureFixture) -> None:
    stop = threading.Event()
    with Network() as network, network.cut_off(), ThreadPoolExecutor() as threads:
        candidate = threads.submit(Client(network.url).lead, fence, pytest.fail, stop=stop)
        eventually(lambda: "retrying the lock" in caplog.text)
        stop.set()
        assert candidate.result(60) is None


def test_stopped_candidate_requests_no_lease(fence: str, sql: Sql) -> None:
    stop = threading.Event()
    stop.set()
    assert Client(URL).lead(fence, pytest.fail, stop=stop) is None
    assert sql("select count(*) from fencegate.fences where name = %s", fence) == 0


def test_running_work_finishes_under_its_lease(fence: str, sql: Sql) -> None:
    engine, stop = make_engine(), threading.Event()

    def work(lease: Lease) -> str:
        stop.set()
        pay(engine, 1)
        lease.check()
        return "finished"

    assert Client(engine).lead(fence, work, stop=stop) == "finished"
    assert (sql(PAID), sql(IS_HELD, fence)) == ([1], False)


def test_stopped_leader_begins_no_new_term_and_its_threads_stay_refused(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    engine, stop, terms = make_engine(), threading.Event(), []

    def work(lease: Lease) -> None:
        terms.append(lease)
        stop.set()
        sql("select fencegate.force_release(%s)", fence)
        pay(engine, 1)

    locks = Client(engine)
    assert locks.lead(fence, work, stop=stop, all_threads=True) is None
    with ThreadPoolExecutor() as threads:
        error = threads.submit(pay, engine, 2).exception()
    locks.lead(fence, list, all_threads=True)  # Frees the threads of later tests.
    assert isinstance(error, LeaseLost)
    assert (len(terms), sql(PAID)) == (1, None)
    assert "campaigning again" not in caplog.text


def test_error_of_the_work_is_raised_after_a_stop(fence: str) -> None:
    stop = threading.Event()

    def work() -> None:
        stop.set()
        raise KeyError

    with pytest.raises(KeyError):
        Client(URL).lead(fence, work, stop=stop)


def test_async_leader_rejects_the_option(fence: str) -> None:
    async def work() -> None: ...

    with pytest.raises(TypeError, match="cancel the task"):
        Client(URL).lead(fence, work, stop=threading.Event())
