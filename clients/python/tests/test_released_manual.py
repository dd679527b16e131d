"""The Python code in the manual of the last release runs on today's client.

crates/cli/tests/program/compatibility/mod.rs says when that copy of the manual may change.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import celery
import psycopg
import pytest
import test_django
import test_sqlalchemy
from conftest import URL, eventually
from django.http import HttpResponse
from django.test import RequestFactory
from fastapi.testclient import TestClient
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from support import ROOT, Sql, new_database, python
from test_application_tests import DJANGO_SHOP, SQLALCHEMY_SHOP, run_project
from test_documentation import ENGINE, blocks, run

import fencegate

(MANUAL,) = ROOT.glob("tests/compatibility/*/manual/python.md")
BLOCKS = blocks(MANUAL)
PAID = "select array(select id from invoice where paid order by id)"

Names = dict[str, Any]


@pytest.fixture(autouse=True)
def reset(sql: Sql, unpaid: None) -> Iterator[None]:
    """The pages share their fences and scheduled times, also with today's manual."""
    sql("select fencegate.reset_for_tests()")
    yield
    sql("select fencegate.reset_for_tests()")


@pytest.fixture
def sqlalchemy_shop() -> Iterator[Names]:
    engine = create_engine(ENGINE.url)
    yield {"Invoice": test_sqlalchemy.Invoice, "engine": engine, "Session": sessionmaker(engine)}
    engine.dispose()


@pytest.fixture
def django_shop() -> Names:
    connection = test_django.connection
    return {"Invoice": test_django.Invoice, "connection": connection, "locks": fencegate.Client(connection)}


@pytest.mark.parametrize(
    "heading",
    [
        "README.md: In Python",
        "python.md: Python",
        "python.md: SQLAlchemy",
        "python.md: psycopg, psycopg2 and asyncpg",
        "python.md: Require a lease",
    ],
)
def test_block_with_its_own_client(heading: str, sqlalchemy_shop: Names, sql: Sql) -> None:
    run(BLOCKS[heading], **sqlalchemy_shop)
    assert sql(PAID) == [7]


@pytest.mark.parametrize("heading", ["python.md: SQLAlchemy (2)", "scheduled-jobs.md: Python"])
def test_block_for_sqlalchemy(heading: str, sqlalchemy_shop: Names, sql: Sql) -> None:
    run(BLOCKS[heading], locks=fencegate.Client(sqlalchemy_shop["engine"]), **sqlalchemy_shop)
    assert sql(PAID) == [7]


@pytest.mark.parametrize(
    "heading", ["python.md: Django", "python.md: Other databases", "leader-election.md: Semaphores"]
)
def test_block_for_django(heading: str, django_shop: Names, sql: Sql) -> None:
    run(BLOCKS[heading], contextlib=contextlib, **django_shop)
    assert sql(PAID) == [7]


def test_celery(django_shop: Names, sql: Sql) -> None:
    app = celery.Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    run(BLOCKS["python.md: Celery"], app=app, **django_shop)["bill"].apply([8]).get()
    assert sql(PAID) == [8]


def test_jobs_with_a_shared_lock(django_shop: Names, sql: Sql) -> None:
    invoices = test_django.Invoice.objects
    names = run(
        BLOCKS["scheduled-jobs.md: Give each job its own name"],
        import_payments=lambda: invoices.filter(id=7).update(paid=True),
        close_books=lambda: invoices.filter(id=8).update(paid=True),
        **django_shop,
    )
    assert names["run_import"]("2026-12-26").ran and names["run_closing"]("2026-12-26").ran
    assert sql(PAID) == [7, 8]


@pytest.mark.parametrize("heading", ["Python", "A leader that starts APScheduler"])
def test_leader(heading: str, sql: Sql) -> None:
    application = f"""
import sys
sys.path.append({str(Path(__file__).parent)!r})
import fencegate
from test_django import Invoice, connection
locks = fencegate.Client(connection)
bill = lambda: Invoice.objects.filter(id=7).update(paid=True)
"""
    with python(application + BLOCKS[f"leader-election.md: {heading}"]) as leader:
        try:
            eventually(lambda: leader.poll() is not None or sql(PAID))
            assert sql(PAID) == [7]
            assert sql("select held from fencegate.fences where name = 'scheduler'")
        finally:
            leader.kill()


def test_tasks_of_an_executor(sqlalchemy_shop: Names, sql: Sql) -> None:
    def bill(customer: int) -> None:
        with sqlalchemy_shop["Session"].begin() as session:
            session.get(test_sqlalchemy.Invoice, customer).paid = True

    locks = fencegate.Client(sqlalchemy_shop["engine"], require_lease=True)
    names = run(BLOCKS["python.md: Pass the lease to tasks"], locks=locks, bill=bill, customers=[7, 8])
    names["executor"].shutdown()
    assert sql(PAID) == [7, 8]


def test_share() -> None:
    billed, stop = set[str](), threading.Event()

    def bill_next_invoice(tenant: str) -> None:
        billed.add(tenant)
        if len(billed) == 2:
            stop.set()

    code = BLOCKS["leader-election.md: Share fences among workers"]
    run(code, locks=fencegate.Client(URL), bill_next_invoice=bill_next_invoice, stop=stop)
    assert billed == {"tenant:7", "tenant:8"}


def test_lock_in_redis(sql: Sql) -> None:
    code = BLOCKS["external-locks.md: Python"].replace("redis://cache", os.environ["REDIS_URL"])
    url = new_database()
    fencegate.Client(url).migrate()
    with psycopg.connect(url, autocommit=True) as shop:
        shop.execute("create table invoice as select 7 as id, '' as paid_by")
        run(code.replace("postgres://db/shop", url), work=lambda: None, name="worker-1")
        assert shop.execute("select paid_by from invoice").fetchall() == [("worker-1",)]


def test_django_view(django_shop: Names, sql: Sql) -> None:
    view = run(BLOCKS["passing-a-token.md: Django"], HttpResponse=HttpResponse, **django_shop)["pay"]
    with fencegate.Client(URL).lock("invoice:7") as lease:
        request = RequestFactory().post("/", headers=lease.headers)
        assert view(request, number=7).status_code == 204
    assert sql(PAID) == [7]
    assert view(request, number=7).status_code == 412


def test_fastapi(sql: Sql) -> None:
    page = "\n".join(code for heading, code in BLOCKS.items() if heading.startswith("fastapi.md"))
    with TestClient(run(page)["app"]) as client:
        assert (client.post("/invoices/7/pay").status_code, sql(PAID)) == (200, [7])
        assert (client.post("/invoices/7/refund").status_code, sql(PAID)) == (200, [])
        token = sql("select fencegate.acquire('invoice:8')")
        assert client.post("/invoices/8/settle", headers={"Fencing-Token": token}).status_code == 200
        assert (client.post("/invoices/9/settle").status_code, sql(PAID)) == (428, [8])
        eventually(lambda: sql("select bool_or(held) from fencegate.fences where name = 'scheduler'"))


def test_tutorial(sql: Sql) -> None:
    sql("create table account as select 100 as balance")
    try:
        command = [sys.executable, "-c", BLOCKS["tutorial.md: 2. Add the lock"], "10"]
        subprocess.run(command, input=b"\n", check=True)
        assert sql("select balance from account") == 110
    finally:
        sql("drop table account")


def test_gateway(sqlalchemy_shop: Names) -> None:
    from servers import Servers

    store = new_database()
    with Servers() as servers, psycopg.connect(store, autocommit=True) as shop:
        url = servers.gateway("url", store, "postgres", False, *servers.tables(store), "--migrate")["url"]
        for heading in ("Python and Node.js", "Python and Node.js (2)", "Transactions and jobs"):
            shop.execute("truncate invoice; insert into invoice (id) values (7)")
            names = run(BLOCKS[f"rows.md: {heading}"], url=url)
            if "bill" in names:
                asyncio.run(names["bill"]())
            assert shop.execute("select paid from invoice").fetchall() == [(True,)], heading

        # A client connects only for its first request.
        code = BLOCKS["python.md: Locks from etcd or ZooKeeper"]
        authority = servers.credentials()["GATEWAY_CA"]
        run(code.replace("ca.pem", authority), key="key", **sqlalchemy_shop)


def test_pytest_recipe(tmp_path: Path) -> None:
    files = {
        "shop.py": SQLALCHEMY_SHOP,
        "conftest.py": BLOCKS["testing.md: pytest"],
        "test_billing.py": BLOCKS["testing.md: pytest (2)"],
    }
    variables = {"DATABASE_URL": new_database(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    assert "1 passed" in run_project(tmp_path, files, "pytest", **variables)


def test_django_recipe(tmp_path: Path, fence: str) -> None:
    database = test_django.DATABASE | {"NAME": fence, "TEST": {}}
    settings = f"SECRET_KEY = 'x'\nINSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database!r}}}\n"
    files = DJANGO_SHOP | {
        "settings.py": settings + BLOCKS["testing.md: Django"],
        "tests.py": BLOCKS["testing.md: Django (2)"],
    }
    assert "Ran 1 test" in run_project(tmp_path, files, "django test --noinput --settings=settings")
