"""Many locks in one process, and many processes for one lock."""

import os
import resource
import subprocess
import sys
import time

import psycopg

import fencegate
from servers import fencegate as program

LOCKS, JOBS = 10_000, 300
TTL = 30
JOBS_TIMEOUT = 120


def peak_megabytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e6 if sys.platform == "darwin" else 1e3)


def many_locks(url: str) -> str:
    """Holds the locks for longer than their TTL, so that each one depends on its renewals."""
    with psycopg.connect(url, autocommit=True) as observer:

        def count(rows: str) -> int:
            return int(observer.execute(f"select count(*) from {rows}").fetchall()[0][0])

        since = "(select backend_start from pg_stat_activity where pid = pg_backend_pid())"
        sessions = f"pg_stat_activity where backend_type = 'client backend' and backend_start > {since}"
        memory, start, locks = peak_megabytes(), time.monotonic(), fencegate.Client(url)
        leases = [locks.lock(f"many-{number}", ttl=TTL).acquire() for number in range(LOCKS)]
        acquired, connections = time.monotonic(), 0
        while time.monotonic() < acquired + TTL + 1:
            connections = max(connections, count(sessions))
            time.sleep(0.25)
        lost = sum(lease.lost for lease in leases)
        expired = count("fencegate.fences where starts_with(name, 'many-') and not held")
        megabytes = peak_megabytes() - memory
        for lease in leases:
            lease.release()
    return (
        f"acquired in {acquired - start:.0f} s, then held for {TTL + 1} s; connections: {connections},"
        f" memory: {megabytes:.0f} MB, lost: {max(lost, expired)}"
    )


def many_jobs(url: str) -> str:
    start, environment = time.monotonic(), {**os.environ, "FENCEGATE_STORE": url}
    command = [program(), "run", "jobs", "--", "true"]
    jobs = [subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) for _ in range(JOBS)]
    while any(job.poll() is None for job in jobs) and time.monotonic() < start + JOBS_TIMEOUT:
        time.sleep(0.1)
    seconds = time.monotonic() - start
    for job in jobs:
        job.kill()
    return f"{sum(job.wait() == 0 for job in jobs)} ran, in {seconds:.0f} s"
