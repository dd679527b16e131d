"""What the CLI's commands cost in a database with many tables, fences or rows.

Of the round trips of `run`, eight are for its login and for the check that no pooler shares its session. Each
of its six statements takes up to three, because sqlx prepares a statement first, and pings the connection
afterwards. One more checks for a shortage of connections. The memory is the peak of the CLI's process.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psycopg

from servers import fencegate as program
from testbed.network import Network

PARTITIONS, TABLES, FENCES, CHANGED_ROWS = 300, 2_000, 100_000, 100_000
REPETITIONS = 3
# A child's peak memory starts at that of its parent, so the parent must be small.
PEAK_MEMORY = """
import resource, subprocess, sys
status = subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL).returncode
print(status, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"""
# The exit status of `prove` for a job that is unsafe.
UNSAFE = 4


def command_seconds(url: str, *arguments: str) -> float:
    start = time.perf_counter()
    environment = os.environ | {"DATABASE_URL": url}
    subprocess.run([program(), *arguments], env=environment, check=True, capture_output=True)
    return time.perf_counter() - start


def time_and_memory(url: str, *arguments: str, expected_status: int = 0) -> str:
    start = time.perf_counter()
    command = [sys.executable, "-c", PEAK_MEMORY, program(), *arguments]
    done = subprocess.run(command, env=os.environ | {"DATABASE_URL": url}, capture_output=True, check=True)
    seconds = time.perf_counter() - start
    status, peak = map(int, done.stdout.split())
    if status != expected_status:
        raise RuntimeError(f"`{arguments[0]}` has exited with {status}: {done.stderr.decode()}")
    return f"{seconds:.1f} s, {peak / (1e6 if sys.platform == 'darwin' else 1e3):.0f} MB"


def run_trips(url: str) -> str:
    with Network(counts_trips=True) as counter:
        command_seconds(counter.proxy(url), "run", "job", "--", "true")
        return f"{counter.trips} round trips"


def new_partition(url: str) -> str:
    protect = ["protect", "--all-tables", "public", "--mode", "optional"]
    triggers = "select oid, xmin::text from pg_trigger"
    with psycopg.connect(url, autocommit=True) as database:
        database.execute("create table event (day int) partition by list (day)")
        for day in range(PARTITIONS):
            database.execute(f"create table event_{day} partition of event for values in ({day})")
        command_seconds(url, *protect)
        before = set(database.execute(triggers))
        database.execute("create table event_new partition of event for values in (-1)")
        seconds = command_seconds(url, *protect)
        return f"{seconds:.2f} s, {len(set(database.execute(triggers)) - before)} triggers written"


def many_tables(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as database:
        for number in range(TABLES):
            database.execute(f"create table t{number} (id int)")
        command_seconds(url, "protect", "--all-tables", "public", "--mode", "optional")
        database.execute("analyze")
    status, run = (
        min(command_seconds(url, *arguments) for _ in range(REPETITIONS))
        for arguments in (["status"], ["run", "job", "--", "true"])
    )
    return f"{status:.2f} s and {run:.2f} s"


def many_leases(url: str) -> str:
    acquire = "select fencegate.acquire('fence-' || n, '1 h', 'worker') from generate_series(%s::int, %s) n"
    with psycopg.connect(url, autocommit=True) as database:
        for first in range(0, FENCES, 1000):
            database.execute(acquire, [first, first + 999])
        database.execute("analyze")
    return time_and_memory(url, "lease", "list")


def many_rows(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as database:
        database.execute("create table t (id int primary key, n int)")
        database.execute("insert into t select id, 0 from generate_series(1, %s) id", [CHANGED_ROWS])
    with tempfile.TemporaryDirectory() as folder:
        job = Path(folder, "job.sql")
        job.write_text("select max(n) + 1 as n from t \\gset\nupdate t set n = :n;")
        prove = ["prove", "--test-database", "postgres", "--", "psql", "-Xq", "-f", str(job), url]
        return time_and_memory(url, *prove, expected_status=UNSAFE)


# Each subject, with the function that measures it in a new database.
WORK: dict[str, Callable[[str], str]] = {
    "`run NAME -- true` without protected tables": run_trips,
    f"`protect` after one new partition beside {PARTITIONS}": new_partition,
    f"`status` and `run` beside {TABLES:,} protected tables": many_tables,
    f"`lease list` of {FENCES:,} leases": many_leases,
    f"`prove` of a job that updates {CHANGED_ROWS:,} rows": many_rows,
}
