#!/usr/bin/env python3
"""Measures how fast and how fairly waiting processes get a lock.

clients/servers.py --on-disk clients/behaviour/handovers.py         # for Rust, Python and TypeScript
clients/servers.py --on-disk clients/behaviour/handovers.py python  # one of them
"""

from __future__ import annotations

import select
import statistics
import subprocess
import sys
import time

from process import TIMEOUT
from run import ADAPTERS, CLIENTS

HOLD = 0.1


def measure(adapter: list[str], clients: int, handovers: int) -> tuple[list[float], list[float]]:
    """Returns the times from each release to the next holder, and those that a process waited for the others, in ms.

    Each process wants the lock again at once, and works for HOLD seconds while it has it.
    """
    processes = [subprocess.Popen(adapter, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) for _ in range(clients)]
    lock = f"lock 30000 600000 handovers-{time.monotonic_ns()}\n"
    wanted: dict[int, float] = {}  # Not known for the first time, when the processes start.
    gaps, waits, released = [], [], time.monotonic()
    try:
        for process in processes:
            process.stdin.write(lock)
        while len(gaps) < handovers:
            for output in select.select([process.stdout for process in processes], [], [], TIMEOUT)[0] or sys.exit("no client answers"):
                process = next(process for process in processes if process.stdout is output)
                answer, now = output.readline().strip(), time.monotonic()
                if answer == "held":
                    if process.pid in wanted:
                        gaps.append(1000 * (now - released))
                        waits.append(1000 * (now - wanted[process.pid]))
                    time.sleep(HOLD)
                    released = time.monotonic()
                    process.stdin.write("release\n")
                elif answer == "released":
                    wanted[process.pid] = time.monotonic()
                    process.stdin.write(lock)
                else:
                    sys.exit(f"it answered: {answer}")
    finally:
        for process in processes:
            process.kill()
            process.wait()
    return gaps, waits


for name in sys.argv[1:] or ADAPTERS:
    gaps, _ = measure(CLIENTS[name], clients=10, handovers=100)
    print(f"{name}: of ten waiters, the next one has it {statistics.median(gaps):.0f} ms after its release, at most {max(gaps):.0f} ms")
    _, waits = measure(CLIENTS[name], clients=2, handovers=100)
    print(f"{name}: of two that always want it, each waits for {statistics.median(waits):.0f} ms, at most {max(waits):.0f} ms")
