"""A worker with default options, which handles no error: worker.py GATEWAYS OWN_FENCE OTHER_FENCE ...

For each three arguments, it holds its own fence and waits for the other one, until the file `stop` exists.
Meanwhile it starts a write each second, and a short task on a new fence every third second, whether or not
the earlier ones have ended. It prints each call as a line of JSON. worker.mjs does the same in Node.js.

With the variable SERIAL, it takes ten steps a second, but each step waits for its calls. An outage then
leaves no backlog, so the worker can be compared with plain_sql.py.
"""

import itertools
import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from threading import Thread

import fencegate

IS_SERIAL = "SERIAL" in os.environ
THREADS: list[Thread] = []


def start(kind: str, fence: str, reference: int, call: Callable[[], object]) -> Thread:
    def run() -> None:
        began, error = time.time(), None
        try:
            call()
        except Exception as raised:
            error = f"{type(raised).__name__}: {raised}"
        os.write(1, f"{json.dumps([kind, fence, reference, began, time.time() - began, error])}\n".encode())

    thread = Thread(target=run)
    thread.start()
    THREADS.append(thread)
    return thread


def write(lease: fencegate.Lease, reference: int) -> None:
    lease.table("payment").insert({"reference": str(reference), "amount": 1})


def run_task(locks: fencegate.Client, fence: str) -> None:
    with locks.lock(fence) as lease:
        write(lease, 0)


def hold(locks: fencegate.Client, own: str, other: str) -> None:
    with locks.lock(own) as lease:
        while not locks.holder(other):
            time.sleep(0.2)
        start("wait", other, 0, partial(run_task, locks, other))
        writes, tasks, was_lost = [], [], False
        for step in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count(1)):
            was_lost |= lease.lost
            if not was_lost:
                writes.append(start("write", own, step, partial(write, lease, step)))
            if step % 3 == 0:
                tasks.append(start("task", f"{own}.{step}", 0, partial(run_task, locks, f"{own}.{step}")))
            if IS_SERIAL:
                for thread in writes[-1:] + tasks[-1:]:
                    thread.join()
            time.sleep(0.1 if IS_SERIAL else 1)
        for thread in writes:
            thread.join()
        assert not was_lost, "the lease was lost"


def main() -> None:
    for index in range(1, len(sys.argv), 3):
        gateways, own, other = sys.argv[index : index + 3]
        locks = fencegate.Client(gateway=gateways, api_key=os.environ["GATEWAY_API_KEY"], ssl="ca.pem")
        start("hold", own, 0, partial(hold, locks, own, other))
    # Python lets no thread start once the main thread has ended.
    for thread in THREADS:
        thread.join()


if __name__ == "__main__":
    main()
