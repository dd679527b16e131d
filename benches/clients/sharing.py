"""Times a group of `share` until its fences are divided evenly: after its start, an exit and a join.

    PYTHONPATH=clients/python clients/servers.py target/venv/bin/python benches/clients/sharing.py

Each worker is a Python process with idle async work, which has its leases from Postgres for the default TTL.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

import psycopg

import fencegate

URL = os.environ["DATABASE_URL"]
WORKERS, FENCES = 20, 2000
TIMEOUT = 300
COUNTS = "select count(*) from fencegate.fences where held and starts_with(name, 'shard:') group by label"

type Worker = subprocess.Popen[bytes]


async def idle() -> None:
    await asyncio.Event().wait()


def work() -> None:
    """Joins the group at the end of its input, so that the time of the imports does not count."""
    locks = fencegate.Client(URL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    print("ready", flush=True)
    sys.stdin.read()
    with suppress(KeyboardInterrupt):
        asyncio.run(locks.share("shards", [f"shard:{number}" for number in range(FENCES)], idle))


def start(count: int, workers: list[Worker]) -> None:
    command = [sys.executable, __file__, "work"]
    new = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for _ in range(count)]
    workers += new
    for worker in new:
        assert worker.stdout and worker.stdout.readline()
    for worker in new:
        assert worker.stdin
        worker.stdin.close()


def is_even(counts: Sequence[int], members: int) -> bool:
    return len(counts) == members and sum(counts) == FENCES and max(counts) - min(counts) <= 1


def measure(event: str, members: int) -> None:
    began = time.monotonic()
    with psycopg.connect(URL, autocommit=True) as database:
        while not is_even(counts := [count for (count,) in database.execute(COUNTS)], members):
            if time.monotonic() > began + TIMEOUT:
                sys.exit(f"{event}: not even after {TIMEOUT} seconds: {sorted(counts)}")
            time.sleep(0.25)
    print(f"| {event} | {time.monotonic() - began:.1f} s |", flush=True)


def main() -> None:
    workers: list[Worker] = []
    try:
        start(WORKERS, workers)
        measure(f"{WORKERS} workers start", WORKERS)
        workers[0].send_signal(signal.SIGINT)
        measure("one stops", WORKERS - 1)
        start(1, workers)
        measure("one joins", WORKERS)
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


if __name__ == "__main__":
    if sys.argv[1:] == ["work"]:
        work()
    else:
        main()
