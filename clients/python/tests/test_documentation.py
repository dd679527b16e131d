"""Runs the Python code of the manual, with the addresses of the test servers."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from pathlib import Path
from unittest.mock import Mock

import celery
import celery.beat
import pytest
import sqlalchemy
import test_django
import test_sqlalchemy
from conftest import URL, eventually
from django.http import HttpResponse
from django.test import RequestFactory
from fastapi.testclient import TestClient
from sqlalchemy.orm import sessionmaker
from support import Sql, pay

import fencegate

ROOT = Path(__file__).parents[3]
if not test_sqlalchemy.IS_VERSION_2:
    pytest.skip("the page is about SQLAlchemy 2", allow_module_level=True)
ENGINE = sqlalchemy.create_engine(URL.replace("postgres:", "postgresql+psycopg:"))


def blocks(page):
    "the Python code under each heading"
    text = (ROOT / page).read_text()
    parts = re.split(r"^#+ (.*)\n", text, flags=re.MULTILINE)
    return {
        heading: "\n".join(re.findall(r"```python\n(.*?)```", part, re.DOTALL))
        for heading, part in zip(parts[1::2], parts[2::2], strict=True)
    }


def with_test_servers(code):
    code = code.replace("postgresql+psycopg://localhost/app", URL.replace("postgres:", "postgresql+psycopg:"))
    return code.replace("postgres://localhost/app", URL)


def run(code, **names):
    names |= {"fencegate": fencegate, "__name__": "page"}
    exec(compile(with_test_servers(code), "the manual", "exec"), names)
    return names


PAGE = blocks("docs/clients/python.md")
JOBS = blocks("docs/guide/scheduled-jobs.md")
SCHEDULERS_PAGE = "examples/schedulers/README.md"
SCHEDULERS = blocks(SCHEDULERS_PAGE)
ROUTES = blocks("docs/guide/passing-a-token.md")
FASTAPI = blocks("docs/clients/fastapi.md")
TOKEN_ROUTE = FASTAPI["A route that requires its caller's token"]
MODELS = {
    "SQLAlchemy": test_sqlalchemy.Invoice,
    "Django": test_django.Invoice,
    "psycopg, psycopg2 and asyncpg": None,
}


@pytest.mark.parametrize("heading", MODELS)
def test_block(heading, sql):
    sql("update invoice set paid = false")
    locks = fencegate.Client(test_django.connection)
    run(PAGE[heading], Invoice=MODELS[heading], engine=ENGINE, Session=sessionmaker(ENGINE), locks=locks)
    assert sql("select paid from invoice where id = 7")


def test_other_databases(sql: Sql, unpaid: None) -> None:
    connection = test_django.connection
    locks = fencegate.Client(connection)
    names = {"Invoice": test_django.Invoice, "connection": connection, "contextlib": contextlib}
    run(PAGE["Other databases"], locks=locks, **names)
    assert sql("select paid from invoice where id = 7")


def test_session_that_is_older_than_the_lock_sees_the_last_holders_update(sql: Sql) -> None:
    def lock_after_another_holder(name: str) -> fencegate.Lock:
        sql("update invoice set paid = false")
        return fencegate.Client(ENGINE).lock(name)

    sql("update invoice set paid = true")
    recipe = PAGE["SQLAlchemy"][PAGE["SQLAlchemy"].index("with Session() as") :]
    locks = Mock(lock=lock_after_another_holder)
    run(recipe, Invoice=test_sqlalchemy.Invoice, Session=sessionmaker(ENGINE), locks=locks)
    assert sql("select paid from invoice where id = 7")


def test_remaining_tasks_of_a_failed_block_are_refused(sql: Sql, unpaid: None) -> None:
    has_begun, has_failed = threading.Event(), threading.Event()

    def bill(customer: int) -> None:
        if customer == 1:
            has_begun.wait(60)
            raise KeyError
        has_begun.set()
        has_failed.wait(60)
        pay(ENGINE, customer)

    names = {"locks": fencegate.Client(ENGINE), "bill": bill, "customers": [1, 2]}
    with pytest.raises(KeyError):
        exec(PAGE["Pass the lease to tasks"], names)
    has_failed.set()
    names["executor"].shutdown()
    run(PAGE["Pass the lease to tasks"], **names | {"customers": [3, 4]})
    assert sql("select array(select id from invoice where paid order by id)") == [3, 4]


def test_semaphore(sql):
    sql("update invoice set paid = false")
    locks = fencegate.Client(test_django.connection)
    names = run(blocks("docs/guide/leader-election.md")["Semaphores"], Invoice=test_django.Invoice, locks=locks)
    assert names["lease"].name == "export.slot-1"
    assert sql("select paid from invoice where id = 7")


def test_celery(sql):
    sql("update invoice set paid = false")
    app = celery.Celery(broker="memory://", backend="cache+memory://")
    app.conf.update(task_always_eager=True)
    names = run(PAGE["Celery"], Invoice=test_django.Invoice, app=app, locks=fencegate.Client(test_django.connection))
    names["bill"].delay(8).get()
    assert sql("select paid from invoice where id = 8")


def test_apscheduler_recipe_loses_no_tick_in_a_pause(fence: str) -> None:
    first, attempts = 1798243200, []

    def send_report(tick: int) -> None:
        attempts.append((tick - first) // 900)
        if len(attempts) == 1:
            raise OSError

    recipe = SCHEDULERS["APScheduler"].replace('"report"', f'"{fence}"')
    names = run(recipe, send_report=send_report, locks=fencegate.Client(URL))
    scheduler = names["scheduler"]
    scheduler.start(paused=True)
    try:
        scheduler.get_jobs()[0].reschedule("interval", seconds=0.2)
        for latest in (16, 21):
            names["time"] = Mock(time=Mock(return_value=first + 900 * latest + 899))
            scheduler.resume()
            eventually(lambda count=latest + 2: len(attempts) >= count)
            scheduler.pause()
    finally:
        scheduler.shutdown()
    assert attempts == [*range(17), 0, *range(17, 22)]


def test_celery_recipe_loses_no_day_while_beat_is_paused(fence: str) -> None:
    app, billed = celery.Celery(broker="memory://", backend="cache+memory://"), []
    app.conf.update(task_always_eager=True, result_expires=None)
    app.now = Mock(return_value=datetime(2026, 12, 7, 2, tzinfo=UTC))
    recipe = SCHEDULERS["Celery beat"].replace('"nightly"', f'"{fence}"')
    run(recipe, app=app, bill=billed.append, locks=fencegate.Client(test_django.connection))
    beat = celery.beat.Scheduler(app)
    for today in (7, 11):
        app.now.return_value = datetime(2026, 12, today, 3, 1, tzinfo=UTC)
        beat.tick()
    assert [day.day for day in billed] == [*range(1, 12)]


def test_cron_recipe_loses_no_day_while_cron_is_paused(fence: str, tmp_path: Path) -> None:
    (script,) = re.findall(r"```sh\n(today=.*?)```", (ROOT / SCHEDULERS_PAGE).read_text(), re.DOTALL)
    script = script.replace("$(date -I)", "$1").replace("fencegate run nightly", f'"$0" run {fence}')
    bill = '#!/bin/sh\n[ "$1" = 2026-12-06 ] && mkdir failed && exit 3\necho "${1##*-}"'
    (tmp_path / "bill.sh").write_text(bill)
    (tmp_path / "bill.sh").chmod(0o755)
    program = os.environ.get("FENCEGATE_TEST_PROGRAM", ROOT / "target/debug/fencegate")
    for today, status, billed in [("07", 3, "01 02 03 04 05 07"), ("11", 0, "06 08 09 10 11")]:
        command = ["sh", "-c", script, program, f"2026-12-{today}"]
        ended = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        assert (ended.returncode, ended.stdout.split()) == (status, billed.split())


def test_jobs_with_a_shared_lock_both_run_and_take_turns(sql: Sql) -> None:
    events, closing = [], []

    def import_payments() -> None:
        with fencegate.unguarded():
            closing.append(pool.submit(names["run_closing"], "2026-12-26"))
        waiters = "select waiting from fencegate.fences where name = 'ledger'"
        eventually(lambda: closing[0].done() or sql(waiters))
        events.append("imported")

    work = {"import_payments": import_payments, "close_books": lambda: events.append("closed")}
    names = run(JOBS["Give each job its own name"], locks=fencegate.Client(URL), **work)
    with ThreadPoolExecutor() as pool:
        assert names["run_import"]("2026-12-26") and closing[0].result()
    assert events == ["imported", "closed"]


def test_job_that_runs_exactly_once(sql: Sql) -> None:
    sql("update invoice set paid = false")
    locks = fencegate.Client(ENGINE)
    run(JOBS["Python"], Invoice=test_sqlalchemy.Invoice, Session=sessionmaker(ENGINE), locks=locks)
    assert sql("select paid and fencegate.done_for('billing') is not null from invoice where id = 7")


def test_celery_recipe_bills_each_day_once_through_kills(fence: str, sql: Sql) -> None:
    """The newest day is first in the queue."""
    days = [date(2026, 12, day) for day in (23, 22, 21)]
    faults = ["kill", "error", "kill after the commit"]
    sql("create table day_bill (day date); create table day_fault (day date, kind text)")
    sql("insert into day_fault select * from unnest(%s::date[], %s::text[])", days, faults)
    recipe = SCHEDULERS["Celery beat"].replace('"nightly"', f'"{fence}"').replace("wait=", "ttl=3, wait=")
    app = celery.Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"], set_as_current=False)
    tasks = [app.send_task("__main__.nightly", [day], queue=fence) for day in days]
    command = [sys.executable, Path(__file__).with_name("celery_worker.py"), recipe]
    with subprocess.Popen(command, env=os.environ | {"QUEUE": fence}, start_new_session=True) as worker:
        try:
            results = [task.get(120, interval=0.05) for task in tasks]
        finally:
            os.killpg(worker.pid, signal.SIGKILL)
    assert sql("select array_agg(day order by day desc) from day_bill") == days
    assert sql("select count(*) from day_fault") == 0
    assert [result["ran"] or result["reason"] for result in results] == [True, True, "done"]


def test_leader_that_starts_a_scheduler(sql) -> None:
    seen = []

    def bill():
        seen.extend(lease.name for lease in fencegate.held())
        sql("select fencegate.force_release('scheduler')")

    class FirstTerm:
        def lead(self, name, work, **options):
            return fencegate.Client(ENGINE).lead(name, lambda lease: seen or work(lease), ttl=1, **options)

    run(blocks("docs/guide/leader-election.md")["A leader that starts APScheduler"], locks=FirstTerm(), bill=bill)
    assert set(seen) == {"scheduler"}


def test_routes(sql) -> None:
    locks = fencegate.Client(test_django.connection)
    view = run(ROUTES["Django"], Invoice=test_django.Invoice, HttpResponse=HttpResponse, locks=locks)["pay"]
    app = run(FASTAPI["FastAPI"] + TOKEN_ROUTE)["app"]
    for post in (
        lambda headers: view(RequestFactory().post("/", headers=headers), number=7),
        lambda headers: TestClient(app).post("/invoices/7/settle", headers=headers),
    ):
        sql("update invoice set paid = false")
        lease = locks.lock("invoice:7").acquire(guard=False)
        post(lease.headers)
        assert sql("select paid from invoice where id = 7")
        lease.release()
        assert post(lease.headers).status_code == 412


def test_fastapi(sql: Sql, unpaid: None) -> None:
    names = run("\n".join(FASTAPI.values()))
    names["app"].post("/without-lock/{number}")(names["settle"])
    with TestClient(names["app"]) as client:
        assert client.post("/invoices/7/pay").status_code == 200
        assert sql("select paid from invoice where id = 7")
        assert client.post("/invoices/7/refund").status_code == 200
        assert client.post("/invoices/7/settle").status_code == 428
        assert client.post("/without-lock/8").status_code == 200
        eventually(lambda: names["locks"].holder("scheduler"))
    assert sql("select array(select id from invoice where paid)") == [8]


@pytest.mark.parametrize("page", ["README.md", "clients/python/README.md"])
def test_readme_leaves_writes_without_a_lock_alone(page: str, sql: Sql, unpaid: None) -> None:
    engine = sqlalchemy.create_engine(ENGINE.url)
    code = "\n".join(blocks(page).values())
    run(code, Invoice=test_sqlalchemy.Invoice, engine=engine, Session=sessionmaker(engine))
    pay(engine, 8)
    assert sql("select array(select id from invoice where paid order by id)") == [7, 8]


def test_first_worker_takes_over_from_a_run_that_has_died(fence: str, sql: Sql, unpaid: None) -> None:
    sql("select fencegate.acquire_once_for(%s, date_trunc('day', now(), 'UTC'), ttl => '3 s')", fence)
    assert run(PAGE["Python"].replace('"billing"', repr(fence)))["run"].ran
    assert sql("select paid from invoice where id = 7")


def test_first_worker_bills_once_and_only_with_its_lease(fence: str, sql: Sql, unpaid: None) -> None:
    worker = PAGE["Python"].replace('"billing"', repr(fence))
    names = run(worker)
    assert sql("select paid from invoice where id = 7")
    sql("update invoice set paid = false")
    assert names["locks"].once_for(fence, names["today"], names["bill"]).reason == "done"
    with pytest.raises(fencegate.NoLease):
        names["bill"](Mock())
    assert not sql("select paid from invoice where id = 7")


def test_every_name_is_on_the_page():
    table = (ROOT / "docs/clients/python.md").read_text()
    for name in fencegate.__all__:
        assert f"`{name}" in table, name
        for member in vars(getattr(fencegate, name)):
            assert member.startswith("_") or f"{member}" in table, (name, member)


def test_require_a_lease(sql: Sql, unpaid: None) -> None:
    engine = sqlalchemy.create_engine(ENGINE.url)
    names = {"Invoice": test_sqlalchemy.Invoice, "engine": engine, "Session": sessionmaker(engine)}
    with pytest.raises(fencegate.NoLease):
        run(PAGE["Require a lease"].replace('locks.lock("billing"), ', ""), **names)
    run(PAGE["Require a lease"], **names)
    assert sql("select paid from invoice where id = 7")
