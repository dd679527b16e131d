#!/usr/bin/env python3
"""Workers in all languages increment one counter, and are paused at random: no update may be lost.

    clients/servers.py clients/behaviour/counter.py               # all clients, which have to be built
    clients/servers.py clients/behaviour/counter.py python java   # two or more of them

The table is not protected, so only the clients stand between a stale worker and the counter. A second run
writes past them, and has to lose an update.
"""

import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from process import Process
from psql import Psql
from run import CLIENTS

TTL_MS = 400
PAUSE = 0.8
PAUSE_CHANCE = 0.2
# The run ends when each worker has written this often, and has been refused.
MIN_WRITES = 10
TIMEOUT = 120

SETUP = """
create table behaviour (fence text primary key, value int not null);
insert into behaviour values ('counter', 0);
create table lost_update (old int, new int);
create function note_lost_update() returns trigger language plpgsql
    as 'begin insert into lost_update values (old.value, new.value); return null; end';
create trigger check_increment after update on behaviour
    for each row when (new.value <> old.value + 1) execute function note_lost_update()"""


class Worker:
    def __init__(self, adapter: list[str]) -> None:
        self.process, self.sql = Process(adapter, os.environ["DATABASE_URL"], None), Psql()
        self.answers: Counter[str] = Counter()

    def increment(self, *, is_guarded: bool) -> None:
        if self.process.ask(f"lock {TTL_MS} 5000 counter") != "held":
            return
        value = int(self.sql("select value from behaviour")) + 1
        # The pause begins before the write, or at any point in it.
        pause = threading.Timer(random.choice([0, random.uniform(0, 0.01)]), self.pause)
        lacks_only_a_refusal = self.answers["written"] >= MIN_WRITES and not self.answers["LeaseLost"]
        if is_paused := lacks_only_a_refusal or random.random() < PAUSE_CHANCE:
            pause.start()
            time.sleep(0.001)
        if is_guarded:
            self.answers[self.process.ask(f"write {value}").split()[0]] += 1
        if is_paused:
            pause.join()
        if not is_guarded:
            self.sql(f"update behaviour set value = {value}")
        self.process.ask("release")

    def pause(self) -> None:
        self.process.child.send_signal(signal.SIGSTOP)
        time.sleep(PAUSE)
        self.process.child.send_signal(signal.SIGCONT)

    def has_done_enough(self) -> bool:
        return self.answers["written"] >= MIN_WRITES and self.answers["LeaseLost"] > 0

    def close(self) -> None:
        self.process.close()
        self.sql.close()


def lost_updates(sql: Psql) -> int:
    return int(sql("select count(*) from lost_update"))


def race(workers: list[Worker], sql: Psql, *, is_guarded: bool) -> None:
    """Lets all workers increment until an update is lost, or each has done enough."""
    give_up = time.monotonic() + TIMEOUT

    def work(worker: Worker) -> None:
        while not (lost_updates(sql) or (is_guarded and all(map(Worker.has_done_enough, workers)))):
            if time.monotonic() > give_up:
                sys.exit(f"not finished within {TIMEOUT} seconds: {[each.answers for each in workers]}")
            worker.increment(is_guarded=is_guarded)

    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(work, workers))


def main() -> None:
    names = sys.argv[1:] or list(CLIENTS)
    if "DATABASE_URL" not in os.environ or len(names) < 2 or not set(names) <= set(CLIENTS):
        sys.exit(__doc__)
    with ExitStack() as stack:
        sql = stack.enter_context(closing(Psql()))
        sql(SETUP)
        workers = [stack.enter_context(closing(Worker(CLIENTS[name]))) for name in names]
        race(workers, sql, is_guarded=True)
        for name, worker in zip(names, workers, strict=True):
            print(f"{name}: {dict(worker.answers)}")
        if lost_updates(sql):
            sys.exit("FAILED: an update was lost")
        race(workers, sql, is_guarded=False)
    print("2 passed, 0 failed: no update was lost with the guard, and one was lost without it")


if __name__ == "__main__":
    main()
