"""How tests observe their servers."""

import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from .servers import program

TIMEOUT = 90


def query(url: str, sql: str) -> str:
    return subprocess.check_output([program("psql"), "-XAtq", "-c", sql, url], text=True).strip()


def memory_kib(pid: int, kind: str) -> int:
    return int(re.findall(rf"{kind}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def wait_until[Result](event: str, observe: Callable[[], Result]) -> Result:
    give_up = time.monotonic() + TIMEOUT
    while not (observed := observe()):
        assert time.monotonic() < give_up, f"waited {TIMEOUT} seconds until {event}"
        time.sleep(0.2)
    return observed
