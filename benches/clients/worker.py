"""The Python worker of turns.py, which describes its orders and answers."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache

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


@cache
def connect(kind: str) -> Lock:
    if kind in ("fencegate", "pooled"):
        return fencegate.Client(os.environ["PGBOUNCER_URL" if kind == "pooled" else "DATABASE_URL"]).lock
    if kind == "redis":
        server = redis.Redis.from_url(os.environ["REDIS_URL"])
        return lambda name: server.lock(name, timeout=30)
    cursor = psycopg.RawCursor(psycopg.connect(os.environ["DATABASE_URL"], autocommit=True))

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


def main() -> None:
    for order in sys.stdin:
        kind, end, hold = order.split()
        lock, moments = connect(kind), []
        while time.monotonic() < float(end):
            with lock(kind):
                moments.append(time.monotonic())
                if float(hold):
                    time.sleep(float(hold))
                moments.append(time.monotonic())
        print(*moments, flush=True)


if __name__ == "__main__":
    main()
