"""Runs the code of docs/guide/sharing.md: two workers process a log, and a partition is rebuilt meanwhile."""

import os
import re
import shlex
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import sqlalchemy
from conftest import eventually
from support import ROOT, new_database

import fencegate

PAGE = (ROOT / "docs/guide/sharing.md").read_text()
EVENTS = """insert into event select partition, n, n from checkpoint, generate_series(%s::int, %s::int) n
             where partition like %s"""
# How many partitions have one payment for each event.
PAID = """select count(*) from checkpoint c
           where array(select amount from payment where partition = c.partition order by 1)
               = array(select amount from event where partition = c.partition order by 1)"""
MEMBERS = "select count(*) from fencegate.fences where held and starts_with(name, 'log.slot-')"
# Spares the 15 seconds in which a new member does not count.
AGE = "update fencegate.current_token set granted_at = granted_at - interval '1 min'"


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", PAGE, re.DOTALL)


def test_each_event_is_processed_once() -> None:
    from servers import Servers
    from servers import fencegate as program

    store, stop = new_database(), threading.Event()
    serve, rebuild = blocks("sh")
    fencegate.Client(store).migrate()
    with (
        Servers() as servers,
        psycopg.connect(store, autocommit=True) as database,
        ThreadPoolExecutor() as threads,
    ):

        def wait_for(query: str, count: int) -> None:
            eventually(lambda: database.execute(query).fetchone() == (count,))

        database.execute("".join(blocks("sql")))
        names = {"fencegate": fencegate, "sqlalchemy": sqlalchemy, "text": sqlalchemy.text, "stop": stop}
        names |= servers.gateway("url", store, "postgres", False, *shlex.split(serve)[2:])
        address = store.replace("postgres:", "postgresql+psycopg:")
        workers = []
        try:
            # Each worker has room for only the partition that is added after it has joined.
            for number, code in enumerate(blocks("python"), 1):
                worker = code.replace("postgresql+psycopg://localhost/app", address)
                workers.append(threads.submit(exec, worker, names.copy()))
                wait_for(MEMBERS, number)
                database.execute(AGE)
                database.execute("insert into checkpoint values (%s)", [f"log:{number}"])
                database.execute(EVENTS, [1, 250, f"log:{number}"])
                wait_for(PAID, number)
            path = f"{Path(program()).parent}:{os.environ['PATH']}"
            variables = os.environ | {"PATH": path, "DATABASE_URL": store, "FENCEGATE_STORE": store}
            subprocess.run(rebuild, shell=True, env=variables, check=True)
            database.execute(EVENTS, [251, 300, "%"])
            wait_for(PAID, 2)
        finally:
            stop.set()
        for ended in workers:
            ended.result()
