"""A process that uses the tested client through its adapter."""

import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from testbed.network import Network

TIMEOUT = 45


class Failure(Exception):
    """A client did not do what the table says."""


def eventually(observe: Callable[[], str], expected: str = "t") -> None:
    give_up = time.monotonic() + TIMEOUT
    while not fnmatchcase(observed := observe(), expected):
        if time.monotonic() > give_up:
            raise Failure(f"not within {TIMEOUT} seconds" + (f": {observed}" if expected != "t" else ""))
        time.sleep(0.05)


class Process:
    def __init__(self, adapter: list[str], database: str, gateway: str | None, **variables: str) -> None:
        self.network = Network()
        environment = {**os.environ, **variables, "DATABASE_URL": self.network.proxy(database)}
        self.folder = tempfile.TemporaryDirectory()
        # A job with the ending `hold` returns once this file exists.
        self.go_file = Path(self.folder.name) / "go"
        environment["GO_FILE"] = str(self.go_file)
        if gateway:
            environment["GATEWAY_URL"] = self.network.proxy(gateway)
        self.errors = tempfile.TemporaryFile("a+")
        pipe = subprocess.PIPE
        self.child = subprocess.Popen(
            adapter, env=environment, stdin=pipe, stdout=pipe, stderr=self.errors, text=True
        )
        # The fence of its last command.
        self.fence = ""

    def send(self, command: str) -> None:
        if command == "returns":
            self.go_file.touch()
            return
        if command != "work":
            self.go_file.unlink(missing_ok=True)
        with suppress(BrokenPipeError):
            print(command, file=self.child.stdin, flush=True)

    def answer(self) -> str:
        assert self.child.stdout
        if not select.select([self.child.stdout], [], [], TIMEOUT)[0]:
            raise Failure(f"no answer within {TIMEOUT} seconds")
        # Without a buffer, in which `select` would not see a second answer.
        line = b""
        while (byte := os.read(self.child.stdout.fileno(), 1)) not in (b"", b"\n"):
            line += byte
        return line.decode().strip() or "the process has ended"

    def ask(self, command: str) -> str:
        self.send(command)
        return self.answer()

    def exit(self) -> None:
        try:
            self.child.communicate(timeout=TIMEOUT)
        except subprocess.TimeoutExpired:
            raise Failure(f"it did not exit within {TIMEOUT} seconds") from None
        if self.child.returncode != 0:
            raise Failure(f"it exited with {self.child.returncode}")

    def printed_errors(self) -> list[str]:
        self.errors.seek(0)
        return self.errors.read().splitlines()

    def close(self) -> None:
        self.child.kill()
        self.child.wait()
        self.network.close()
        self.errors.close()
        self.folder.cleanup()
