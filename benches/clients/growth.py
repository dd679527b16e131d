"""How the cost of many fences and many tables grows, for ten times as many."""

import subprocess
import time
from collections.abc import Callable, Iterator

import psycopg

from servers import fencegate as program

COLUMNS = ["ten times as many", "small", "large", "growth"]
REPETITIONS = 3
# As the clients' guards send it.
ENTER_EACH = "select bool_and(fencegate.enter(f, t)) from unnest(%s::text[], %s::text[]) held (f, t)"
ENTER_LIST = "select bool_and(fencegate.enter(f, %s)) from unnest(%s::text[]) f"
ACQUIRE = "select tokens from fencegate.acquire_many(%s::text[], '1 h')"


def seconds(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def new_names(count: int) -> list[str]:
    prefix = time.monotonic_ns()
    return [f"{prefix}:{number}" for number in range(count)]


def acquire_many(url: str, count: int) -> float:
    with psycopg.connect(url, autocommit=True) as database:
        database.execute(ACQUIRE, [new_names(10)])
        return seconds(lambda: database.execute(ACQUIRE, [new_names(count)]))


def enter(url: str, count: int, *, with_list: bool) -> float:
    with psycopg.connect(url, autocommit=True) as database:
        fences = new_names(count)
        tokens = database.execute(ACQUIRE, [fences]).fetchall()[0][0]
        arguments = [" ".join(tokens), fences] if with_list else [fences, tokens]

        def transaction() -> None:
            with database.transaction():
                database.execute(ENTER_LIST if with_list else ENTER_EACH, arguments)

        transaction()
        return seconds(transaction)


def protect_all_tables(url: str, count: int) -> float:
    schema = f"tables_{time.monotonic_ns()}"
    with psycopg.connect(url, autocommit=True) as database:
        database.execute(f"create schema {schema}")
        for number in range(count):
            database.execute(f"create table {schema}.t{number} (id int)")
        command = [program(), "protect", "--all-tables", schema, "--mode", "optional", "--store", url]
        elapsed = seconds(lambda: subprocess.run(command, check=True, capture_output=True))
        # One transaction has no room for the locks of all tables.
        for number in range(count):
            database.execute(f"drop table {schema}.t{number}")
        return elapsed


# Each subject, with its smaller size and the function that returns its time.
WORK: dict[str, tuple[int, Callable[[str, int], float]]] = {
    "a transaction under a lock of {} fences": (100, lambda url, count: enter(url, count, with_list=False)),
    "`enter` of {} fences with a list of tokens": (100, lambda url, count: enter(url, count, with_list=True)),
    "`acquire_many` of {} fences": (1000, acquire_many),
    "`protect --all-tables` of {} tables": (200, protect_all_tables),
}


def rows(url: str, word: str) -> Iterator[str]:
    """Measures the subjects that contain the word. Each time is the shortest of a few."""
    for template, (size, measure) in WORK.items():
        subject = template.format(f"{size:,} and {10 * size:,}")
        if word in subject:
            small, large = (min(measure(url, n) for _ in range(REPETITIONS)) for n in (size, 10 * size))
            yield f"| {subject} | {small * 1e3:,.1f} ms | {large * 1e3:,.1f} ms | **{large / small:.0f} x** |"
