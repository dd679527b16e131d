"""The test's own access to the database. It uses psql, so that it needs no package for Python."""

import os
import subprocess
import threading

END = "end of the result"


def application_url() -> str:
    """The URL for the tested programs. In the production setup, only the test itself is a superuser."""
    return os.environ.get("APP_DATABASE_URL") or os.environ["DATABASE_URL"]


class Psql:
    """One session. Calling it runs a statement, and returns what that has printed."""

    def __init__(self, url: str | None = None) -> None:
        command = ["psql", "-AtqX", "-v", "ON_ERROR_STOP=1", url or os.environ["DATABASE_URL"]]
        environment = {**os.environ, "PGOPTIONS": "-c client_min_messages=warning"}
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True)
        self.lock = threading.Lock()

    def __call__(self, statement: str) -> str:
        assert self.process.stdin and self.process.stdout
        with self.lock:
            print(f"{statement};\n\\echo {END}", file=self.process.stdin, flush=True)
            printed = ""
            for line in self.process.stdout:
                if line.strip() == END:
                    return printed.strip()
                printed += line
        raise RuntimeError(f"psql has ended at: {statement}")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
