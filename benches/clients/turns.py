"""Processes that take one lock in turns, by fencegate or by a peer."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from multiprocessing.connection import Connection

import psycopg
import redis

import fencegate

# A table of leases as programs write it by hand. A holder with an expired lease goes on writing.
PLAIN_TABLE = "create table plain_lease (name text primary key, holder int, expires_at timestamptz)"
PLAIN_ACQUIRE = (
    "insert into plain_lease values ($1, $2, now() + interval '30 s') on conflict (name) do update"
    " set holder = excluded.holder, expires_at = excluded.expires_at where plain_lease.expires_at < now()"
)
PLAIN_RELEASE = "delete from plain_lease where name = $1 and holder = $2"

Lock = Callable[[str], AbstractContextManager[object]]


def connect(kind: str, urls: dict[str, str]) -> Lock:
    if kind in ("fencegate", "pooled"):
        return fencegate.Client(urls["PGBOUNCER_URL" if kind == "pooled" else "DATABASE_URL"]).lock
    if kind == "redis":
        server = redis.Redis.from_url(urls["REDIS_URL"])
        return lambda name: server.lock(name, timeout=30)
    cursor = psycopg.RawCursor(psycopg.connect(urls["DATABASE_URL"], autocommit=True))

    @contextmanager
    def advisory_lock(name: str) -> Iterator[None]:
        cursor.execute("select pg_advisory_lock(hashtext($1))", [name])
        yield
        cursor.execute("select pg_advisory_unlock(hashtext($1))", [name])

    @contextmanager
    def plain_lease(name: str) -> Iterator[None]:
        if not cursor.execute(PLAIN_ACQUIRE, [name, os.getpid()]).rowcount:
            raise RuntimeError("the plain table is measured with one process, which never waits")
        yield
        cursor.execute(PLAIN_RELEASE, [name, os.getpid()])

    return advisory_lock if kind == "advisory" else plain_lease


def work(orders: Connection, urls: dict[str, str], hold: float) -> None:
    """For each order, takes turns until its end, and answers with the start and the end of each turn."""
    lock_of_kind = cache(lambda kind: connect(kind, urls))
    for kind, end in iter(orders.recv, None):
        lock, turns = lock_of_kind(kind), []
        while time.monotonic() < end:
            with lock(kind):
                start = time.monotonic()
                if hold:
                    time.sleep(hold)
                turns.append((start, time.monotonic()))
        orders.send(turns)


class Workers:
    """Runs its processes within a `with` block. Each holds the lock for `hold` seconds at a time."""

    def __init__(self, urls: dict[str, str], processes: int, hold: float) -> None:
        self.urls, self.count, self.hold = urls, processes, hold
        self.pipes: list[Connection] = []

    def __enter__(self) -> None:
        context = multiprocessing.get_context("fork")
        for _ in range(self.count):
            ours, theirs = context.Pipe()
            context.Process(target=work, args=[theirs, self.urls, self.hold], daemon=True).start()
            theirs.close()
            self.pipes.append(ours)

    def __exit__(self, *_: object) -> None:
        for pipe in self.pipes:
            pipe.send(None)
        for process in multiprocessing.active_children():
            process.join()

    def rate(self, kind: str, seconds: float) -> float:
        """Turns a second, of all processes together."""
        end = time.monotonic() + seconds
        for pipe in self.pipes:
            pipe.send((kind, end))
        turns = sorted(turn for pipe in self.pipes for turn in pipe.recv())
        if any(later[0] < earlier[1] for earlier, later in itertools.pairwise(turns)):
            raise RuntimeError(f"two processes held the lock at once: {kind}")
        return sum(1 for start, _ in turns if start < end) / seconds
