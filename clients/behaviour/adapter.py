"""The Python client for run.py."""

import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import psycopg

sys.path.insert(0, str(Path(__file__).parent.parent / "python"))
import fencegate

URL = os.environ["DATABASE_URL"]
locks = fencegate.Client(
    URL,
    gateway=os.environ.get("GATEWAY_URL"),
    api_key=os.environ.get("GATEWAY_API_KEY"),
    ssl=os.environ.get("GATEWAY_CA"),
)
lease: fencegate.Lease
is_working = False


class Interrupted(Exception):
    """Raised by a signal handler, as the time limits of Celery are."""


class WorkFailed(Exception):
    pass


def interrupt(*_: object) -> NoReturn:
    raise Interrupted


def seconds(milliseconds: str) -> float:
    return int(milliseconds) / 1000


def lock(ttl: str, wait: str, *words: str) -> str:
    global lease
    parsers: dict[str, Callable[[str], Any]] = {"label": str, "limit": int, "max_hold": seconds}
    pairs = [word.split("=") for word in words if "=" in word]
    options = {option: parsers[option](value) for option, value in pairs}
    names = [word for word in words if "=" not in word]
    lease = locks.lock(*names, ttl=seconds(ttl), wait=seconds(wait), **options).acquire()
    return "held"


def take(ttl: str, wait: str, name: str) -> str:
    global lease
    import redis

    server = redis.Redis.from_url(os.environ["REDIS_URL"])
    lock = server.lock(name, timeout=seconds(ttl), blocking_timeout=seconds(wait))
    lock.acquire()
    lease = locks.take(name, renew=lock.reacquire).__enter__()
    return "held"


def token() -> str:
    return lease.headers["Fencing-Token"]


def adopt(name: str, *tokens: str) -> str:
    global lease
    lease = locks.adopt(name, " ".join(tokens)).__enter__()
    return "adopted"


def write_under(lease: fencegate.Lease, value: str) -> None:
    with psycopg.connect(URL) as connection:
        lease.enter(connection)
        update = "update behaviour set value = %s where fence = any (%s)"
        connection.execute(update, [value, list(lease.tokens)])


def write(value: str) -> str:
    write_under(lease, value)
    return "written"


def release(how: str = "") -> str:
    return "released" if lease.release(failed=how == "failed") else "LeaseLost"


def once(period: str, name: str, value: str) -> str:
    def job(lease: fencegate.Lease) -> None:
        if value == "fail":
            raise WorkFailed
        write_under(lease, value)

    return "ran" if locks.once(name, seconds(period), job).ran else "skipped"


def lead(ttl: str, name: str) -> str:
    def job(own: fencegate.Lease) -> None:
        global lease, is_working
        lease, is_working = own, True
        own.wait(None)
        is_working = False

    threading.Thread(target=lambda: locks.lead(name, job, ttl=seconds(ttl)), daemon=True).start()
    return "started"


def work() -> str:
    return "running" if is_working else "stopped"


COMMANDS: list[Callable[..., str]] = [lock, take, token, adopt, write, release, once, lead, work]

signal.signal(signal.SIGUSR2, interrupt)
for line in sys.stdin:
    name, *words = line.split()
    try:
        answer = next(command for command in COMMANDS if command.__name__ == name)(*words)
    except (fencegate.LeaseLost, fencegate.LockHeld) as error:
        answer = type(error).__name__
    except Interrupted:
        answer = "interrupted"
    except WorkFailed:
        answer = "failed"
    except Exception as error:
        answer = f"error {error}".replace("\n", " ")
    print(answer, flush=True)
