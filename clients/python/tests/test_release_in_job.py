"""Work that releases its own lease. The run still ends as the work does."""

import asyncio
import time

import psycopg
import pytest
from conftest import URL, eventually
from support import make_engine, pay

from fencegate import Client, LeaseLost, LockHeld, Once

DAY = "2026-12-26"
PAID = "select array(select id from invoice where paid)"
IS_HELD = "select held from fencegate.fences where name = %s"


@pytest.fixture
def engine():
    engine = make_engine()
    yield engine
    engine.dispose()


@pytest.fixture(scope="module")
def gateway():
    from servers import Servers

    with Servers() as servers:
        yield servers.gateway("url", URL, servers.etcd()["LOCKS_URL"], False)["url"]


@pytest.fixture(params=["postgres", "gateway"])
def locks(request, engine, gateway):
    return Client(engine, gateway=gateway if request.param == "gateway" else None)


def release_and_fail(lease):
    try:
        raise ArithmeticError
    finally:
        assert lease.release()


def test_failed_job_stays_due(locks, fence):
    with pytest.raises(ArithmeticError):
        locks.once_for(fence, DAY, release_and_fail)
    assert locks.once_for(fence, DAY, lambda: 7) == Once(True, 7)


def test_failed_run_of_once_is_recorded_as_failed(locks, fence):
    with pytest.raises(ArithmeticError):
        locks.once(fence, 600, release_and_fail)
    assert locks.once(fence, 600, pytest.fail).reason == "failed"


def test_work_that_returns_is_done(locks, fence, sql):
    assert locks.once_for(fence, DAY, lambda lease: (lease.release(), lease.lost)) == Once(True, (True, True))
    assert not sql(IS_HELD, fence)
    assert locks.once_for(fence, DAY, pytest.fail).reason == "done"


def test_async_work_goes_on_after_its_release(fence):
    async def work(lease):
        lease.release()
        end = time.monotonic() + 2  # Longer than the ttl.
        await asyncio.to_thread(eventually, lambda: time.monotonic() > end)

    locks = Client(URL)
    assert asyncio.run(locks.once_for(fence, DAY, work, ttl=1.5))
    assert locks.once_for(fence, DAY, pytest.fail).reason == "done"


def test_completed_work_that_fails_is_done(locks, engine, fence):
    def work(lease):
        with engine.begin() as connection:
            lease.complete(connection)
        release_and_fail(lease)

    with pytest.raises(ArithmeticError):
        locks.once_for(fence, DAY, work)
    assert locks.once_for(fence, DAY, pytest.fail).reason == "done"


def test_plain_lock_is_released_at_once(locks, fence, sql):
    with locks.lock(fence) as lease:
        assert lease.release()
        assert not sql(IS_HELD, fence)


@pytest.mark.parametrize("autocommit", [False, True])
def test_write_after_the_release_is_refused(autocommit, fence, sql, unpaid):
    engine = make_engine(autocommit=autocommit)

    def work(lease):
        lease.release()
        with pytest.raises(LeaseLost, match="Its block has ended"):
            pay(engine)
        with psycopg.connect(URL) as connection, pytest.raises(LeaseLost):
            lease.enter(connection)

    assert Client(engine).once_for(fence, DAY, work)
    assert sql(PAID) == []
    engine.dispose()


def test_release_reports_a_takeover(fence, steal):
    def work(lease):
        steal(fence)
        assert not lease.release()

    with pytest.raises(LeaseLost):
        Client(URL).once_for(fence, DAY, work)


def test_work_does_not_wait_for_its_own_lock(locks, fence):
    def work(lease):
        lease.release()
        with pytest.raises(LockHeld, match="already holds"), locks.lock(fence, wait=5):
            pass

    assert locks.once_for(fence, DAY, work)
