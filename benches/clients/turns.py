"""Processes that take one lock in turns, by fencegate or by a peer.

A worker reads one order from each line: the kind of lock, the time at which it stops, and for how long it
holds the lock in each turn. It answers with a line that has the start and the end of each turn. All times are
seconds of the monotonic clock, which the processes of a machine share.

Each process requests the lock again right after releasing it. The advisory lock is `pg_advisory_lock`, called
from the same language, and serves its waiters in order, as fencegate does. redis-py's lock has no queue, so
the same process usually gets it again, and Redis writes nothing to disk here.

Behind PgBouncer, waiters get no notifications. This PgBouncer keeps no prepared statements, so an acquisition
takes more round trips in Rust than in Python.
"""

import itertools
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen
from typing import IO, cast

from servers import ROOT, fencegate

HERE = Path(__file__).parent


def command(language: str) -> list[str | Path]:
    if language == "Rust":  # Built with the same profile as the program.
        return [Path(fencegate()).parent / "examples/turns"]
    return ["node", HERE / "worker.mjs"] if language == "Node.js" else [sys.executable, HERE / "worker.py"]


class Workers:
    """Runs its processes within a `with` block. Each holds the lock for `hold` seconds at a time."""

    def __init__(self, language: str, urls: dict[str, str], processes: int, hold: float) -> None:
        self.language, self.count, self.hold = language, processes, hold
        self.environment = {**os.environ, **urls, "PYTHONPATH": str(ROOT / "clients/python")}
        self.processes = ExitStack()
        self.pipes: list[tuple[IO[str], IO[str]]] = []

    def __enter__(self) -> None:
        for _ in range(self.count):
            worker = Popen(command(self.language), stdin=PIPE, stdout=PIPE, text=True, env=self.environment)
            self.processes.enter_context(worker)
            self.pipes.append((cast(IO[str], worker.stdin), cast(IO[str], worker.stdout)))
        self.rate("advisory", 0)  # Waits until all have started.

    def __exit__(self, *_: object) -> None:
        for orders, _answers in self.pipes:
            orders.close()
        self.processes.close()

    def rate(self, kind: str, seconds: float) -> float:
        """Turns a second, of all processes together."""
        end = time.monotonic() + seconds
        for orders, _ in self.pipes:
            print(kind, end, self.hold, file=orders, flush=True)
        turns = sorted(turn for _, answers in self.pipes for turn in self._read_turns(answers))
        if any(later[0] < earlier[1] for earlier, later in itertools.pairwise(turns)):
            raise RuntimeError(f"two {self.language} processes held the lock at once: {kind}")
        return sum(1 / seconds for start, _ in turns if start < end)

    def _read_turns(self, answers: IO[str]) -> list[tuple[float, float]]:
        if not (line := answers.readline()):
            raise RuntimeError(f"a {self.language} worker has ended")
        moments = [float(moment) for moment in line.split()]
        return list(zip(moments[::2], moments[1::2], strict=True))
