"""Starts the service and two workers, and checks that the late worker changes nothing."""

import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import psycopg

os.chdir(Path(__file__).parent)

with ExitStack() as processes, psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as database:

    def start(*command: str, **variables: str) -> Popen[str]:
        process = Popen(command, env={**os.environ, **variables}, stdout=PIPE, text=True)
        processes.callback(process.kill)
        return process

    def start_worker(name: str, gateway: str, *options: str) -> Popen[str]:
        command = [sys.executable, "worker.py", name, service_url, *options]
        return start(*command, GATEWAY_URL=os.environ[gateway], PYTHONPATH="../../clients/python")

    def expect(process: Popen[str], beginning: str) -> str:
        assert process.stdout
        line = process.stdout.readline().strip()
        print(line, flush=True)
        if not line.startswith(beginning):
            sys.exit(f"expected: {beginning}")
        return line

    # An ordinary table: it has no trigger, and no column for a token.
    database.execute("create table example_service_invoice (id int primary key, paid_by text)")
    database.execute("insert into example_service_invoice values (7)")
    service_url = expect(start("node", "service.mjs", PORT="0"), "The service listens").split()[-1]

    first = start_worker("A", "GATEWAY_URL", "stall")
    expect(first, "A holds the lock")
    os.waitpid(first.pid, os.WUNTRACED)
    print("A is paused, and its lease expires", flush=True)

    second = start_worker("B", "OTHER_GATEWAY_URL")
    expect(second, "B holds the lock")
    expect(second, "B pays: 204")

    first.send_signal(signal.SIGCONT)
    expect(first, "A pays: 412")

    query = "select paid_by, service from example_service_invoice, fencegate.fences"
    ((paid_by, service),) = database.execute(query).fetchall()
    print(f"The invoice is paid by {paid_by}. The tokens came from {service}.")
    sys.exit(paid_by != "B" or not os.environ["LOCKS_URL"].startswith(service))
