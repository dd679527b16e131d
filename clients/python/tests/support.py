"""What several files of tests share."""

import asyncio
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
import sqlalchemy as sa
from conftest import URL, eventually
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

ROOT = Path(__file__).parents[3]
sys.path += [str(ROOT / "clients"), str(ROOT / "tests")]
from testbed import network  # noqa: E402

DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]

# The fixtures `sql` and `steal`.
Sql = Callable[..., Any]
Steal = Callable[[str], None]


def make_engine(driver: str = "psycopg", *, autocommit: bool = False, url: str = URL, **options: Any) -> Any:
    """Its pool has one connection, so each user gets what the last one has left behind."""
    create = create_async_engine if driver in ("asyncpg", "psycopg_async") else sa.create_engine
    options |= {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
    address = url.replace("postgres:", f"postgresql+{driver}:")
    return create(address, pool_size=1, max_overflow=0, future=True, **options)


def make_pooled_engine(driver: str, autocommit: bool, url: str = os.environ["PGBOUNCER_URL"]) -> Any:
    """With the settings that the driver needs behind PgBouncer."""
    names = {"prepared_statement_name_func": lambda: f"test_{uuid.uuid4().hex}"}
    arguments = {
        "psycopg2": {},
        "asyncpg": {"statement_cache_size": 0, "prepared_statement_cache_size": 0, **names},
    }.get(driver, {"prepare_threshold": None})
    return make_engine(driver, autocommit=autocommit, url=url, connect_args=arguments)


def run_blocking(engine: Any, program: Callable[[Any], object]) -> None:
    """Runs a function of a blocking engine with any driver."""
    blocking = getattr(engine, "sync_engine", engine)

    async def main() -> None:
        try:
            await greenlet_spawn(program, blocking)
        finally:
            await greenlet_spawn(blocking.dispose)

    asyncio.run(main())


def pay(engine: Any, number: int = 7) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(f"update invoice set paid = true where id = {number}")


def describe(result: Any) -> object:
    """What a program can see of a result, in a form that two runs can compare."""
    if isinstance(result, sa.engine.CursorResult):
        return result.rowcount, result.returns_rows and (list(result.keys()), result.all())
    if hasattr(result, "statusmessage"):  # A cursor
        columns = result.description and [column.name for column in result.description]
        return result.statusmessage, result.rowcount, columns, columns and result.fetchall()
    return type(result).__name__ if hasattr(result, "oid") else result  # Large objects get new numbers.


def python(program: str, **variables: str) -> subprocess.Popen[str]:
    command, pipe = [sys.executable, "-u", "-c", program], subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | variables)


def command(*arguments: str, url: str = URL) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", "fencegate", *arguments]
    return subprocess.run(words, capture_output=True, text=True, env=os.environ | {"DATABASE_URL": url})


def new_database() -> str:
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute(f"create database {name}")
    return f"{URL.rpartition('/')[0]}/{name}"


def wait_for_renewal(leases: Sequence[Any]) -> None:
    """Fails if a lease is overdue at any time before all are renewed."""
    deadlines = {lease: lease._grant.deadline for lease in leases}

    def are_renewed() -> bool:
        assert sum(lease.lost for lease in leases) == 0
        return all(lease._grant.deadline > deadline for lease, deadline in deadlines.items())

    eventually(are_renewed)


class Network(network.Network):
    """The network to one server of the tests."""

    def __init__(self, url: str = URL, *, counts_trips: bool = False) -> None:
        super().__init__(counts_trips=counts_trips)
        self.url = self.proxy(url)

    @contextmanager
    def delaying(self, seconds: float) -> Iterator[None]:
        """Holds each response back for this time, or until the end of the block."""
        ended = threading.Event()

        def delay() -> bool:
            ended.wait(seconds)
            return False

        self.loses_answer = delay
        try:
            yield
        finally:
            ended.set()
