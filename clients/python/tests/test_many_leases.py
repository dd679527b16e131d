"""What a process with hundreds of leases needs."""

import contextlib
import sys
from collections.abc import Callable

import psycopg
import pytest
from conftest import URL
from support import Network, Sql, make_engine, pay, python

from fencegate import Client, OpenTransaction

pytestmark = pytest.mark.usefixtures("unpaid")
HELD = "select count(*) from fencegate.fences where held and starts_with(name, %s)"
HOLDER = """
import logging, os, sys, fencegate
logging.basicConfig(stream=sys.stdout)
locks = fencegate.Client(os.environ["DATABASE_URL"])
leases = [locks.lock(f"{os.environ['FENCE']}:{n}", ttl=600).acquire() for n in range(250)]
print("held")
input()
"""


def test_exit_releases_in_batches(fence: str, sql: Sql) -> None:
    with Network() as network, python(HOLDER, FENCE=fence, DATABASE_URL=network.url) as holder:
        assert holder.stdout and holder.stdout.readline() == "held\n"
        with network.delaying(0.1):
            assert holder.communicate("\n", timeout=60)[0] == ""
    assert sql(HELD, fence) == 0


def test_exit_warns_of_the_leases_that_remain(fence: str, sql: Sql) -> None:
    with Network() as network, python(HOLDER, FENCE=fence, DATABASE_URL=network.url) as holder:
        assert holder.stdout and holder.stdout.readline() == "held\n"
        network.go_down()
        assert "they end with their ttl (250 of 250)" in holder.communicate("\n", timeout=60)[0]
    assert sql(HELD, fence) == 250


def test_lock_that_could_never_write_is_refused(fence: str, sql: Sql) -> None:
    names = (f"{fence}:{number}" for number in range(100_000))
    with pytest.raises(psycopg.errors.ProgramLimitExceeded, match=r"more than \d+ fences on this server"):
        Client(URL).lock(*names).acquire()
    assert sql(HELD, fence) == 0
    sql("select fencegate.require_fence_count(8000)")


def test_release_goes_on_with_the_batch_that_has_failed(fence: str, sql: Sql) -> None:
    names = [f"{fence}:{number}" for number in range(100, 250)]
    lease = Client(URL).lock(*names, ttl=600).acquire()
    with psycopg.connect(URL) as writer:
        writer.execute("select fencegate.enter(%s, %s)", [names[-1], str(lease.tokens[names[-1]])])
        writer.execute("update invoice set paid = true")
        with pytest.raises(OpenTransaction):
            lease.release()
        assert sql(HELD, fence) == 50
    assert lease.release()
    assert sql(HELD, fence) == 0


def count_calls(action: Callable[[], object]) -> int:
    """Unlike its time, the number of an action's calls does not depend on the machine's load."""
    calls = 0

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls


def test_write_under_nested_locks_takes_linear_time(fence: str) -> None:
    engine, costs = make_engine(), {}
    locks = Client(engine)
    with contextlib.ExitStack() as blocks:
        for depth in range(1, 101):
            blocks.enter_context(locks.lock(f"{fence}:{depth}", ttl=600))
            if depth in (10, 100):
                costs[depth] = min(count_calls(lambda: pay(engine)) for _ in range(2))
    assert costs[100] < 11 * costs[10]
