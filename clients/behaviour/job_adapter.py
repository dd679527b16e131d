"""The CLI and the HTTP API for run.py. They have only the command `once_for`, as outcomes.txt uses it.

job_adapter.py cli     runs each job with `fencegate run`
job_adapter.py http    sends the requests of docs/guide/scheduled-jobs.md to the gateway at GATEWAY_URL
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psycopg

sys.path.insert(0, str(Path(__file__).parent.parent))
from servers import fencegate

URL = os.environ["DATABASE_URL"]
UPDATE = "update behaviour set value = %s where fence = %s"
# The exit status of work that fails. `fencegate run` has none like it.
WORK_FAILED = 42
LEASE_LOST, UNKNOWN = 76, 74
RELEASE_TIMEOUT = 15

# Keeps the transactions of the endings `forget` and `read` open.
forgotten: list[psycopg.Connection[Any]] = []


class WorkFailed(Exception):
    """Its text is the adapter's answer."""


class Job(NamedTuple):
    ttl: str
    time: str
    fence: str
    value: str
    ending: str
    option: str = ""


def begin(job: Job, token: str, value: int | None) -> psycopg.Connection[Any]:
    connection = psycopg.connect(URL)
    connection.execute("select fencegate.enter(%s, %s)", [job.fence, token])
    if value is not None:
        connection.execute(UPDATE, [value, job.fence])
    return connection


def write_in_sql(job: Job, token: str, value: int, completes: bool, commits: bool) -> None:
    try:
        with closing(begin(job, token, value)) as connection:
            if completes:
                connection.execute("select fencegate.complete(%s, %s)", [job.fence, token])
            if commits:
                connection.commit()
    except psycopg.Error as error:
        raise WorkFailed(f"error {error}") from error


def write_over_http(job: Job, token: str, value: int, completes: bool, commits: bool) -> None:
    row = {"op": "patch", "fence": job.fence, "table": "behaviour", "key": job.fence}
    operations: list[object] = [{"op": "complete", "fence": job.fence}] if completes else []
    # The column rejects null, which rolls the transaction back.
    operations.append({**row, "value": {"value": value if commits else None}})
    body = {"tokens": {job.fence: token}, "operations": operations}
    response, content = request("POST", "/v1/transactions", body)
    if response.status != (200 if commits else 422):
        raise WorkFailed(f"error {response.status} {content}")


def work(job: Job, token: str, send: Callable[[Job, str, int, bool, bool], None]) -> str | None:
    """Does what run.py says of the job's ending. Returns the answer for an error of the work."""

    def write(value: int, *, commits: bool = True) -> None:
        send(job, token, value, job.ending.startswith("complete"), commits)

    value = int(job.value)
    try:
        send(job, token, -value, False, True)
        if job.ending in ("complete-forget", "complete-rollback", "complete-again"):
            write(value, commits=False)
        if job.ending not in ("fail", "forget", "complete-forget", "complete-rollback"):
            write(value)
        match job.ending:
            case "fail" | "complete-fail" | "complete-rollback":
                return "failed"
            case "forget":
                forgotten.append(begin(job, token, value))
            case "read":
                forgotten.append(begin(job, token, None))
            case "complete-twice":
                write(-value)
            case "complete-retry":
                with suppress(WorkFailed):
                    write(-value)
            case "hold" | "complete-hold":
                print("written", flush=True)
                while not os.path.exists(os.environ["GO_FILE"]):
                    time.sleep(0.02)
    except WorkFailed as error:
        return str(error)
    return None


def run_with_cli(job: Job) -> str:
    """The command passes its token to this process, and then waits to be told its exit status."""
    command = [fencegate(), "run", job.fence, f"--store={URL}", f"--ttl={job.ttl}ms", "--once-for", job.time]
    command += ["--exactly-once"] if job.option else []
    command += ["--", "sh", "-c", 'echo "$FENCING_TOKEN"; read -r status; exit "${status:-1}"']
    pipe = subprocess.PIPE
    with tempfile.TemporaryFile("a+") as errors:
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, text=True) as run:
            assert run.stdout
            token = run.stdout.readline().strip()
            failure = work(job, token, write_in_sql) if token else None
            run.communicate(f"{WORK_FAILED if failure else 0}\n")
        errors.seek(0)
        printed = errors.read()
    answers = {
        0: "ran" if token else "skipped",
        1: f"error {printed}",
        WORK_FAILED: failure,
        LEASE_LOST: "LeaseLost",
        UNKNOWN: f"error {printed}",
    }
    return answers.get(run.returncode) or f"exit status {run.returncode}: {printed}"


def request(method: str, path: str, body: object = None, token: str = "") -> tuple[HTTPResponse, Any]:
    with closing(HTTPConnection(urlsplit(os.environ["GATEWAY_URL"]).netloc, timeout=30)) as connection:
        headers = {"Fencing-Token": token} if token else {}
        connection.request(method, path, json.dumps(body) if body else None, headers)
        response = connection.getresponse()
        return response, json.loads(response.read() or "{}")


def run_over_http(job: Job) -> str:
    """Nothing renews the lease, so it has a TTL of its own."""
    path = f"/v1/fences/{job.fence}/lease"
    _, lease = request("POST", path, {"ttl": 60, "once_for": job.time, "exactly_once": bool(job.option)})
    if "token" not in lease:
        return "skipped" if "skip_reason" in lease else f"no lease: {lease}"
    failure = work(job, lease["token"], write_over_http)
    path += f"?exit_code={WORK_FAILED if failure else 0}"
    give_up = time.monotonic() + RELEASE_TIMEOUT
    while time.monotonic() < give_up:
        with suppress(OSError, HTTPException):
            response, _ = request("DELETE", path, token=lease["token"])
            if response.status < 500:
                return failure or answer_to_verdict(response)
        time.sleep(0.25)
    return "error unknown"


def answer_to_verdict(release: HTTPResponse) -> str:
    match release.getheader("Run-Succeeded"), release.getheader("Run-Reason"):
        case "true", _:
            return "ran"
        case "false", "lease-lost":
            return "LeaseLost"
        case "false", reason:
            return f"error {reason}"
    return f"{release.status} without a verdict"


def main() -> None:
    run = {"cli": run_with_cli, "http": run_over_http}[sys.argv[1]]
    for line in sys.stdin:
        print(run(Job(*line.split()[1:])).replace("\n", " "), flush=True)


if __name__ == "__main__":
    main()
