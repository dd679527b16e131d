"""The Python client for run.py."""

import asyncio
import errno
import functools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, NoReturn

import psycopg

sys.path.insert(0, str(Path(__file__).parent.parent / "python"))
import fencegate

URL = os.environ["DATABASE_URL"]
GUARDED_URL = os.environ.get("GUARDED_URL", URL)
locks = fencegate.Client(
    URL,
    gateway=os.environ.get("GATEWAY_URL"),
    api_key=os.environ.get("GATEWAY_API_KEY"),
    ssl=os.environ.get("GATEWAY_CA"),
)
block: AbstractContextManager[fencegate.Lease]
lease: fencegate.Lease
open_connection: psycopg.Connection[Any]
arrivals: list[Future[None]] = []
resigning = threading.Event()
unsharing = threading.Event()
shared_names: tuple[str, ...] = ()
owners: set[fencegate.Lease] = set()
share_ending = ""
work_state, last_error = "stopped", ""


class Interrupted(Exception):
    """Raised by a signal handler, as the time limits of Celery are."""


class WorkFailed(Exception):
    pass


def interrupt(*_: object) -> NoReturn:
    raise Interrupted


def seconds(milliseconds: str) -> float:
    return int(milliseconds) / 1000


def request(ttl: str, wait: str, *words: str) -> fencegate.Lock:
    parsers: dict[str, Callable[[str], Any]] = {
        "label": str,
        "limit": int,
        "max_hold": seconds,
        "deadline": seconds,
    }
    pairs = [word.split("=") for word in words if "=" in word]
    options = {option: parsers[option](value) for option, value in pairs}
    names = [word for word in words if "=" not in word]
    return locks.lock(*names, ttl=seconds(ttl), wait=options.pop("deadline", seconds(wait)), **options)


def enter(wanted: AbstractContextManager[fencegate.Lease]) -> None:
    global block, lease
    lease, block = wanted.__enter__(), wanted


def lock(*words: str) -> str:
    enter(request(*words))
    return "held"


def nest(*words: str) -> str:
    with request(*words):
        return "held"


def crowd(*names: str) -> str:
    def lock_and_release(name: str) -> None:
        with locks.lock(name):
            pass

    threads = ThreadPoolExecutor(len(names))
    arrivals.extend(threads.submit(lock_and_release, name) for name in names)
    return "started"


def gather() -> str:
    for arrival in arrivals:
        arrival.result()
    return "released"


def holder(name: str) -> str:
    seen = locks.holder(name)
    if seen is None or seen.granted_at is None:
        return "none"
    expiry = "never" if seen.expires_in is None else int(seen.expires_in * 1000)
    return f"{seen.label} {seen.number} {seen.lock_service} {int(seen.granted_at.timestamp())} {expiry}"


def why() -> str:
    return last_error


async def take_from_a_silent_service(name: str) -> str:
    """Only an async `renew` has a time limit: a plain one runs in the caller's thread."""
    async with locks.take(name, renew=asyncio.Event().wait):
        return "held"


def take(ttl: str, wait: str, name: str, option: str = "") -> str:
    import redis

    if option == "renew=hangs":
        return asyncio.run(take_from_a_silent_service(name))
    if option.startswith("script="):
        enter(locks.take(name, renew=lambda: int(option.removeprefix("script="))))
        return "held"
    server = redis.Redis.from_url(os.environ["REDIS_URL"])
    lock = server.lock(name, timeout=seconds(ttl), blocking_timeout=seconds(wait))
    lock.acquire()
    enter(locks.take(name, renew=lock.reacquire))
    return "held"


def signal_() -> str:
    return "lost" if lease.lost else "held"


def token() -> str:
    return lease.headers["Fencing-Token"]


def adopt(name: str, *tokens: str) -> str:
    enter(locks.adopt(name, " ".join(tokens)))
    return "adopted"


def update(connection: psycopg.Connection[Any], lease: fencegate.Lease, value: str) -> None:
    connection.execute("update behaviour set value = %s where fence = any (%s)", [value, list(lease.tokens)])


def write_under(lease: fencegate.Lease, value: str) -> None:
    with psycopg.connect(URL) as connection:
        lease.enter(connection)
        update(connection, lease, value)


def write(value: str) -> str:
    write_under(lease, value)
    return "written"


def begin(value: str | None = None, *, isolation: psycopg.IsolationLevel | None = None) -> str:
    global open_connection
    open_connection = psycopg.connect(URL)
    open_connection.isolation_level = isolation
    return begin_again(value)


def begin_again(value: str | None = None) -> str:
    lease.enter(open_connection)
    if value is None:
        open_connection.execute("select count(*) from behaviour")
    else:
        update(open_connection, lease, value)
    return "begun"


def commit() -> str:
    open_connection.commit()
    return "committed"


@functools.cache
def guarded_engine() -> Any:
    import sqlalchemy

    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(GUARDED_URL))
    fencegate.Client(engine)
    return engine


def guarded(mode: str, *words: str) -> str:
    statements = " ".join(words).split(" | ")
    if mode == "enter":
        with psycopg.connect(GUARDED_URL) as plain:
            lease.enter(plain)
            for statement in statements:
                plain.execute(statement.encode())
        return "done"
    options = {"isolation_level": "AUTOCOMMIT"} if mode == "autocommit" else {}
    with guarded_engine().execution_options(no_parameters=True, **options).begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)
    return "done"


def wait_for_go_file() -> None:
    while not os.path.exists(os.environ["GO_FILE"]):
        time.sleep(0.02)


def hold() -> None:
    print("written", flush=True)
    wait_for_go_file()


def run_and_ignore_error(statement: bytes) -> None:
    with suppress(psycopg.Error):
        open_connection.execute(statement)


def release(how: str = "") -> str:
    if how == "failed":
        block.__exit__(WorkFailed, WorkFailed(), None)
    else:
        block.__exit__(None, None, None)
    return "released"


def once(period: str, name: str, value: str) -> str:
    def job(lease: fencegate.Lease) -> None:
        if value == "fail":
            raise WorkFailed
        write_under(lease, value)

    return outcome(locks.once(name, seconds(period), job))


def once_for(ttl: str, scheduled_time: str, name: str, value: str, ending: str, *words: str) -> str:
    terms: list[fencegate.Lease] = []

    def job(own: fencegate.Lease) -> None:
        global lease
        lease = own
        terms.append(own)
        if len(terms) > 1:
            return
        write(f"-{value}")
        if ending.startswith("complete"):
            complete(value, commits=ending not in ("complete-rollback", "complete-forget", "complete-again"))
        match ending:
            case "return":
                write(value)
            case "complete-rollback":
                raise WorkFailed
            case "complete-again":
                complete(value, commits=True)
            case "complete-twice":
                complete(f"-{value}", commits=True)
            case "complete-retry":
                with suppress(fencegate.AlreadyCompleted):
                    complete(f"-{value}", commits=True)
            case "hold" | "hold-fail" | "complete-hold":
                write(value)
                hold()
            case "forget-hold":
                begin(value)
                hold()
            case "read" | "read-abort" | "read-hold":
                begin(value)
                commit()
                begin_again()
                if ending == "read-hold":
                    hold()
            case "read-repeatable":
                write(value)
                begin(isolation=psycopg.IsolationLevel.REPEATABLE_READ)
            case "retry" | "retry-fail":
                begin(value)
                hold()
                run_and_ignore_error(b"select 1")
                open_connection.close()
                write(value)
            case "exit":
                sys.exit(0)
            case "complete-exit":
                os._exit(0)
            case "wait" | "complete-wait":
                own.wait()
            case "linger":
                write(value)
                print("written", flush=True)
                own.wait(1)
            case "forget" | "forget-fail" | "forget-abort" | "forget-abort-fail":
                begin(value)
            case "swallow":
                write_until_refused(f"-{value}")
            case "nest":
                locks.once_for(name, scheduled_time, lambda: None)
        if "abort" in ending:
            run_and_ignore_error(b"select 1/0")
        if ending.endswith("fail"):
            raise WorkFailed

    async def async_job(own: fencegate.Lease) -> None:
        job(own)

    async def call_when_cancelled() -> Any:
        for task in asyncio.all_tasks():
            task.cancel()
        return await call(async_job)

    def call(work: Callable[[fencegate.Lease], Any]) -> Any:
        if via == "lead":
            return locks.lead(name, work, **options)
        if via == "once":
            return locks.once(name, 3600, work, **options)
        return locks.once_for(name, scheduled_time, work, **options)

    texts = dict(word.split("=") for word in words) | {"ttl": ttl}
    via = texts.pop("via", None)
    is_cancelled = texts.pop("cancelled", None)
    options: dict[str, Any] = {key: text == "true" or seconds(text) for key, text in texts.items()}
    if via == "lock":
        with locks.lock(name, **options) as own:
            job(own)
        return "ran"
    result = asyncio.run(call_when_cancelled()) if is_cancelled else call(job)
    if via == "lead":
        return "again" if len(terms) > 1 else "ran"
    return outcome(result)


def complete(value: str, *, commits: bool) -> None:
    with psycopg.connect(URL) as connection:
        lease.enter(connection)
        update(connection, lease, value)
        lease.complete(connection)
        if not commits:
            connection.rollback()


def write_until_refused(value: str) -> None:
    with suppress(fencegate.LeaseLost):
        while True:
            with suppress(psycopg.Error):
                write(value)
            time.sleep(0.1)
    if not lease.lost:
        raise WorkFailed


def outcome(result: fencegate.Once[None]) -> str:
    global last_error
    last_error = str(result.reason)
    return "ran" if result.ran else "skipped"


def lead(ttl: str, name: str, kind: str = "waits") -> str:
    def job(own: fencegate.Lease) -> None:
        global lease, work_state
        lease, work_state = own, "running"
        try:
            if kind == "fails":
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
            if kind == "returns":
                return wait_for_go_file()
            if kind == "wraps":
                with suppress(Exception):
                    while True:
                        write("1")
                        time.sleep(0.1)
                raise WorkFailed
            while not own.wait(0.1):
                if resigning.is_set():
                    sys.exit()  # As the handler of SIGTERM does in the main thread.
                if kind == "writes":
                    write("1")
        finally:
            work_state = "stopped"

    def campaign() -> None:
        global work_state
        try:
            locks.lead(name, job, ttl=seconds(ttl))
        finally:
            work_state = "ended"

    threading.Thread(target=campaign, daemon=True).start()
    return "started"


def resign() -> str:
    resigning.set()
    while work_state != "ended":
        time.sleep(0.02)
    return work_state


def work() -> str:
    return work_state


def names(*fences: str) -> str:
    global shared_names
    shared_names = fences
    return "set"


def read_names() -> tuple[str, ...]:
    if shared_names == ("fail",):
        raise WorkFailed
    return shared_names


def step(own: fencegate.Lease) -> None:
    with psycopg.connect(URL) as connection:
        own.enter(connection)
        connection.execute("update behaviour set value = value + 1 where fence = %s", [own.name])


def share(ttl: str, group: str, kind: str) -> str:
    def job(own: fencegate.Lease) -> None:
        if kind == "fails" and own.name == shared_names[0]:
            raise WorkFailed
        owners.add(own)
        try:
            while kind == "deaf":
                step(own)
                time.sleep(0.1)
            if kind != "returns":
                own.wait()
            step(own)
        finally:
            owners.remove(own)

    def take_part() -> None:
        global share_ending
        try:
            locks.share(group, read_names, job, ttl=seconds(ttl), stop=unsharing)
        except Exception:
            share_ending = "failed"
            raise
        share_ending = "ended"

    threading.Thread(target=take_part, daemon=True).start()
    return "started"


def owned() -> str:
    return share_ending or str(len(owners))


def unshare() -> str:
    unsharing.set()
    return "stopping"


COMMANDS: list[Callable[..., str]] = [
    *(lock, nest, crowd, gather, holder, why, take, signal_, token, adopt),
    *(write, begin, commit, guarded, release, once, once_for, lead, resign, work),
    *(names, share, owned, unshare),
]

signal.signal(signal.SIGUSR2, interrupt)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
for line in sys.stdin:
    name, *words = line.split()
    try:
        answer = next(command for command in COMMANDS if command.__name__.rstrip("_") == name)(*words)
    except fencegate.LeaseLost as error:
        answer, last_error = "LeaseLost", str(error)
    except fencegate.LockHeld as error:
        answer, last_error = type(error).__name__, str(error)
    except Interrupted, asyncio.CancelledError:
        answer = "interrupted"
    except WorkFailed:
        answer = "failed"
    except Exception as error:
        answer, last_error = f"error {type(error).__name__}: {error}", str(error)
    print(answer.replace("\n", " "), flush=True)
