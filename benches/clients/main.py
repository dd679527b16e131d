#!/usr/bin/env python3
"""Speed and scale of the clients and of `fencegate run`, on private servers.

`make bench-clients` runs it. ROUNDS, SECONDS and ROWS are as for `make bench`, and
docs/reference/benchmarks.md explains the rows.
"""

import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[1:1] = [str(ROOT / "clients"), str(ROOT / "clients/python")]

import aging  # noqa: E402
import growth  # noqa: E402
import instructions  # noqa: E402
import large_database  # noqa: E402
import psycopg  # noqa: E402
import round_trips  # noqa: E402
import scale  # noqa: E402
from turns import Workers  # noqa: E402
from worker import PLAIN_TABLE  # noqa: E402

from servers import Servers  # noqa: E402

ROUNDS, SECONDS = int(os.environ.get("ROUNDS", "5")), float(os.environ.get("SECONDS", "3"))
ROWS = os.environ.get("ROWS", "")
PEERS = {"advisory": "an advisory lock", "plain": "a plain table of leases", "redis": "redis-py's lock"}


def comparison(subject: str, peer: str, rounds: list[tuple[float, float]]) -> str:
    """A row with the rates of the median round, so that the ratio is theirs."""
    ratios = sorted((rate / peer_rate, rate, peer_rate) for rate, peer_rate in rounds)
    ratio, rate, peer_rate = ratios[(len(ratios) - 1) // 2]
    speed = f"**{ratio:.2f} x** ({ratios[0][0]:.2f} to {ratios[-1][0]:.2f})"
    return f"| {subject} | {peer} | {speed} | {rate:.0f}/s | {peer_rate:.0f}/s |"


def compare(workers: Workers, subjects: dict[str, str], peers: list[str]) -> Iterator[str]:
    """Rows for each kind of lock in `subjects` beside each peer."""
    subjects = {kind: subject for kind, subject in subjects.items() if ROWS in subject}
    if not subjects:
        return
    rates: dict[str, list[float]] = {kind: [] for kind in [*subjects, *peers]}
    with workers:
        for kind in rates:
            workers.rate(kind, 0.5)  # Opens the connections, and fills the caches of their sessions.
        for number in range(ROUNDS):
            # Alternate, because the first measurement may find a faster machine.
            for kind in reversed(rates) if number % 2 else rates:
                rates[kind].append(workers.rate(kind, SECONDS))
    for kind, subject in subjects.items():
        for peer in peers:
            yield comparison(subject, PEERS[peer], list(zip(rates[kind], rates[peer], strict=True)))


def speeds(urls: dict[str, str]) -> Iterator[str]:
    alone = {"fencegate": "`with locks.lock()` in Python, nobody else"}
    yield from compare(Workers("Python", urls, processes=1, hold=0), alone, ["plain", "redis"])
    for language in ("Python", "Node.js", "Rust"):
        turns = {
            "fencegate": f"ten {language} processes take turns, 1 ms each",
            "pooled": f"ten {language} processes take turns through PgBouncer, without notifications",
        }
        peers = ["advisory", "redis"] if language == "Python" else ["advisory"]
        yield from compare(Workers(language, urls, processes=10, hold=0.001), turns, peers)


def limits(url: str) -> Iterator[str]:
    rows: dict[str, Callable[[str], str]] = {
        f"{scale.JOBS} `fencegate run ... -- true` at once on one fence, 100 connections": scale.many_jobs,
        f"{scale.LOCKS:,} locks held by one Python process": scale.many_locks,
    }
    return (f"| {subject} | {measure(url)} |" for subject, measure in rows.items() if ROWS in subject)


def old_databases() -> Iterator[str]:
    for subject, measure in [
        (f"a lease during an old snapshot, before and after {aging.CYCLES:,} others", aging.old_snapshot),
        (f"the held fences among {aging.FENCES:,} old reservations", aging.old_reservations),
    ]:
        if ROWS in subject:
            with Servers(on_disk=True) as servers:
                yield f"| {subject} | {measure(start_postgres(servers, connections=100)['DATABASE_URL'])} |"


def large_databases() -> Iterator[str]:
    for subject, measure in large_database.WORK.items():
        if ROWS in subject:
            with Servers(on_disk=True) as servers:
                yield f"| {subject} | {measure(servers.postgres(ROOT / 'sql/schema.sql')['DATABASE_URL'])} |"


def print_table(columns: list[str], rows: Iterator[str]) -> None:
    for number, row in enumerate(rows):
        if number == 0:
            print(f"\n| {' | '.join(columns)} |\n|{' --- |' * len(columns)}")
        print(row, flush=True)


def start_postgres(servers: Servers, connections: int) -> dict[str, str]:
    urls = servers.postgres(ROOT / "sql/schema.sql", connections)
    with psycopg.connect(urls["DATABASE_URL"]) as connection:
        connection.execute(PLAIN_TABLE)
    return urls


def main() -> None:
    load = os.getloadavg()[0]
    # Of 100 connections, the peers would help to use more than half. Then waiters in Rust do not listen.
    with Servers(on_disk=True) as servers:
        urls = start_postgres(servers, connections=300) | servers.redis()
        with psycopg.connect(urls["DATABASE_URL"]) as connection:
            version = connection.info.parameter_status("server_version") or ""
        print(
            f"PostgreSQL {version.split()[0]}, Python {sys.version.split()[0]}; {os.cpu_count()} cores,",
            f"load average {load:.2f} before; {ROUNDS} rounds of {SECONDS:g} s",
        )
        speed = "speed: median (lowest to highest round)"
        print_table(["", "compared with", speed, "fencegate", "the other"], speeds(urls))
    with Servers(on_disk=True) as servers:
        urls = start_postgres(servers, connections=100)
        print_table(["", "result"], limits(urls["DATABASE_URL"]))
        if ROWS in round_trips.COLUMNS[0]:
            print_table(round_trips.COLUMNS, round_trips.rows(urls))
        columns = ["instructions in the server", "compared with", "speed", "fencegate", "the other"]
        if ROWS in columns[0]:
            print_table(columns, instructions.rows(servers))
    with Servers(on_disk=True) as servers:
        url = start_postgres(servers, connections=100)["DATABASE_URL"]
        print_table(growth.COLUMNS, growth.rows(url, ROWS))
    print_table(["the CLI", "result"], large_databases())
    print_table(["", "median time"], old_databases())


if __name__ == "__main__":
    main()
