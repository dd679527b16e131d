"""What old versions of rows and old fences cost."""

import statistics
import time

import psycopg
from psycopg.abc import Query

CYCLES, FENCES, SAMPLES = 5_000, 1_000_000, 50
CYCLE = b"select fencegate.release('busy', fencegate.acquire('busy'))"
FIRST_PAGE = b"""select * from fencegate.fences where held or reserved_until > fencegate.clock()
                  order by name limit 100"""


def milliseconds(connection: psycopg.Connection, statement: Query) -> str:
    """The median time of a statement."""
    times = []
    for _ in range(SAMPLES):
        started = time.perf_counter()
        connection.execute(statement)
        times.append(time.perf_counter() - started)
    return f"{statistics.median(times) * 1000:.1f} ms"


def old_snapshot(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as connection, psycopg.connect(url) as dump:
        dump.execute("set transaction isolation level repeatable read; select 1")
        first = milliseconds(connection, CYCLE)
        for _ in range(CYCLES):
            connection.execute(CYCLE)
        return f"{first} at first, {milliseconds(connection, CYCLE)} then"


def old_reservations(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            """insert into fencegate.current_token (name, granted_at, once)
               select n, now() - n * interval '1 s' - interval '1 day', '1 h'
                 from generate_series(1, %s) n""",
            [FENCES],
        )
        connection.execute("select fencegate.acquire('held', '1 h'); analyze fencegate.current_token")
        return milliseconds(connection, FIRST_PAGE)
