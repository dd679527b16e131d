#!/usr/bin/env python3
"""Upgrades the schema while released clients write without a pause: none of their calls may fail.

    clients/servers.py --schema RELEASE/sql/schema.sql clients/behaviour/upgrade.py RELEASE python go

RELEASE is a checkout in which these clients are built. tests/run/released-clients makes one.
"""

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import cycle
from pathlib import Path

from process import Failure, Process
from psql import Psql
from run import CLIENTS

ROOT = Path(__file__).resolve().parents[2]
HOLDERS = 4
TTL_MS = 15_000
# Each holder writes this often before the upgrade, and as often after it.
WRITES = 2

SETUP = """
create table behaviour (fence text primary key, value int not null);
create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(1); return new; end';
create trigger slow before update on behaviour for each row execute function slow();
select fencegate.protect('behaviour', fence_column => 'fence', operations => 'update, delete')"""


def expect(process: Process, command: str, expected: str) -> None:
    if (answer := process.ask(command)) != expected:
        raise Failure(f"{process.child.args!r}: {command} -> {answer}")


def hold(adapter: list[str], fence: str, is_upgraded: threading.Event) -> None:
    """Holds one lock, and writes in transactions of one second."""
    with closing(Process(adapter, os.environ["DATABASE_URL"], None)) as process:
        expect(process, f"lock {TTL_MS} 30000 {fence}", "held")
        writes = writes_after = 0
        while writes_after < WRITES:
            writes, writes_after = writes + 1, writes_after + is_upgraded.is_set()
            expect(process, f"write {writes}", "written")
        expect(process, "release", "released")


def take_turns(adapter: list[str], is_upgraded: threading.Event) -> None:
    with closing(Process(adapter, os.environ["DATABASE_URL"], None)) as process:
        while not is_upgraded.wait(0.05):
            expect(process, f"lock {TTL_MS} 30000 turns", "held")
            expect(process, "release", "released")


def upgrade() -> None:
    steps = ["-f", str(ROOT / "sql/schema.sql"), "-c", "call fencegate.renew_protections()"]
    subprocess.run(["psql", "-Xq", "-v", "ON_ERROR_STOP=1", *steps, os.environ["DATABASE_URL"]], check=True)


def main() -> None:
    if "DATABASE_URL" not in os.environ or len(sys.argv) < 3:
        sys.exit(__doc__)
    release, *names = sys.argv[1:]
    adapters = [
        [word if word == sys.executable else word.replace(str(ROOT), release) for word in CLIENTS[name]]
        for name in names
    ]
    is_upgraded = threading.Event()
    with closing(Psql()) as sql, ThreadPoolExecutor(HOLDERS + len(adapters)) as pool:
        sql(f"{SETUP}; insert into behaviour select 'job-' || n, 0 from generate_series(1, {HOLDERS}) n")
        fences = [f"job-{number + 1}" for number in range(HOLDERS)]
        jobs = [pool.submit(hold, each, fence, is_upgraded) for each, fence in zip(cycle(adapters), fences)]
        jobs += [pool.submit(take_turns, adapter, is_upgraded) for adapter in adapters]
        try:
            while int(sql("select min(value) from behaviour")) < WRITES and not any(j.done() for j in jobs):
                time.sleep(0.1)
            started = time.monotonic()
            upgrade()
            seconds = time.monotonic() - started
        finally:
            is_upgraded.set()
        for job in jobs:
            job.result()
        if broken := sql("select fencegate.broken_protections()"):
            sys.exit(f"FAILED: {broken}")
    print(f"1 passed, 0 failed: the upgrade took {seconds:.1f} s, and no call of a client failed")


if __name__ == "__main__":
    main()
