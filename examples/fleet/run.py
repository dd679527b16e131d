#!/usr/bin/env python3
"""Two workers share four tenants. One stalls, the other takes its tenants, and the late writes are refused.

pip install fencegate 'psycopg[binary]'
DATABASE_URL=postgres://... ./run.py
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psycopg

import fencegate

URL = os.environ["DATABASE_URL"]
SCHEMA = """
    drop table if exists example_tenant;
    create table example_tenant (name text primary key, invoices int not null default 0, billed_by text);
    insert into example_tenant select 'example-tenant:' || n from generate_series(1, 4) n;
    select fencegate.protect('example_tenant', fence_column => 'name')"""


def start(name: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, Path(__file__).with_name("worker.py"), name])


def wait_until_billed_by(*workers: str) -> None:
    query = "select array_agg(billed_by order by billed_by) from example_tenant"
    while database.execute(query).fetchone() != (list(workers),):
        time.sleep(0.05)
    print("The tenants are billed by", *workers, flush=True)


fencegate.Client(URL).migrate()
database = psycopg.connect(URL, autocommit=True)
database.execute(SCHEMA)
workers = [start("ada")]
try:
    wait_until_billed_by("ada", "ada", "ada", "ada")
    workers.append(start("bob"))
    wait_until_billed_by("ada", "ada", "bob", "bob")

    print("ada stalls", flush=True)
    workers[0].send_signal(signal.SIGSTOP)
    wait_until_billed_by("bob", "bob", "bob", "bob")

    print("ada wakes up, and tries to store what it read before", flush=True)
    workers[0].send_signal(signal.SIGCONT)
    wait_until_billed_by("ada", "ada", "bob", "bob")
finally:
    for worker in workers:
        worker.send_signal(signal.SIGCONT)
        worker.terminate()
        worker.wait()
