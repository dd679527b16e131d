"""The further round trips that the guard costs, for each driver. Over a network, they are its whole cost.

A worker is started with the name of a driver. DATABASE_URL leads through a proxy that counts, and POOLED is
set if PgBouncer is behind it. The worker reads one order from each line, and prints `done` after it:

    statement      update counter set n = n + 1 where id = 1, in autocommit, through the guarded pool
    transaction    the same between begin and commit
    lock           acquire a lock for ten minutes. All later orders run under it
"""

import os
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, Popen
from typing import IO, cast

import psycopg

from servers import ROOT, fencegate
from testbed.network import Network

COLUMNS = [
    "further round trips under a lock",
    "statement in autocommit",
    "transaction",
    "statement, through PgBouncer",
    "transaction, through PgBouncer",
]
# For each language, the command of its worker, from the root of the repository, and its drivers.
WORKERS: dict[str, tuple[list[str], list[str]]] = {
    "Rust": ([str(Path(fencegate()).parent / "examples/round_trips")], ["pool", "guard"]),
    "Python": ([sys.executable, "benches/clients/round_trips_worker.py"], ["psycopg", "psycopg2", "asyncpg"]),
    "Node.js": (["node", "benches/clients/round-trips.mjs"], ["pg"]),
    "Java": (["java", "@clients/java/target/round-trips"], ["pgjdbc"]),
    "Go": (["go", "-C", "clients/go/tests", "run", "./roundtrips"], ["pgx", "database/sql", "lib/pq"]),
}
# The fenced pool of Rust does not work behind a pooler.
DIRECT_ONLY = {"pool"}
ORDERS = ("statement", "transaction")
# Drivers prepare a statement after its first executions.
WARM_UP, TIMES = 10, 21


def further_trips(command: list[str], url: str, *, is_pooled: bool) -> list[int]:
    """Returns them for each of ORDERS."""
    with Network(counts_trips=True) as counter:
        variables = {"DATABASE_URL": counter.proxy(url), "PYTHONPATH": str(ROOT / "clients/python")}
        environment = os.environ | variables | ({"POOLED": "1"} if is_pooled else {})
        with Popen(command, cwd=ROOT, env=environment, stdin=PIPE, stdout=PIPE, text=True) as worker:

            def trips(order: str) -> int:
                before = counter.trips
                print(order, file=worker.stdin, flush=True)
                if cast(IO[str], worker.stdout).readline() != "done\n":
                    raise RuntimeError(f"{' '.join(command)} has failed at the order `{order}`")
                return counter.trips - before

            def usual_trips(order: str) -> int:
                return statistics.median_low([trips(order) for _ in range(WARM_UP + TIMES)][WARM_UP:])

            plain = [usual_trips(order) for order in ORDERS]
            trips("lock")
            return [usual_trips(order) - before for order, before in zip(ORDERS, plain, strict=True)]


def rows(urls: dict[str, str]) -> Iterator[str]:
    with psycopg.connect(urls["DATABASE_URL"]) as connection:
        connection.execute(
            "create table counter (id int primary key, n int); insert into counter values (1, 0)"
        )
    for language, (command, drivers) in WORKERS.items():
        for driver in drivers:
            direct = further_trips([*command, driver], urls["DATABASE_URL"], is_pooled=False)
            pooled = (
                ["not supported"] * len(ORDERS)
                if driver in DIRECT_ONLY
                else further_trips([*command, driver], urls["PGBOUNCER_URL"], is_pooled=True)
            )
            yield f"| {language}, {driver} | {' | '.join(map(str, [*direct, *pooled]))} |"
