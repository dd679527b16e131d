import os
import shlex
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psycopg
import pytest

URL = os.environ["DATABASE_URL"]  # clients/servers.py sets it.


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config, specs: Sequence[Any]) -> None:
    """Tests restart Postgres and count its locks, so each further worker gets servers of its own."""
    sys.path.append(str(Path(__file__).parents[2]))
    from servers import ROOT, Servers

    for spec in specs[1:]:
        servers = Servers()
        config.add_cleanup(servers.close)
        spec.env = spec.env | servers.postgres(ROOT / "sql/schema.sql") | servers.redis()


def eventually(condition, limit=60):
    "waits until the condition holds: the machine may be busy"
    end = time.monotonic() + limit
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


@pytest.fixture
def url():
    return URL


@pytest.fixture
def fence():
    return uuid.uuid4().hex


@pytest.fixture(scope="session", autouse=True)
def tables():
    "invoice is an ordinary table, billed a protected one"
    with psycopg.connect(URL, autocommit=True) as connection:
        for table in ("invoice", "billed"):
            connection.execute(f"drop table if exists {table}")
            connection.execute(f"create table {table} (id int primary key, paid bool not null default false)")
            connection.execute(f"insert into {table} select generate_series(1, 9)")
        connection.execute("select fencegate.protect('billed', fence => 'billed')")


@pytest.fixture(scope="module", autouse=True)
def new_django_connection() -> None:
    """Files run in any order, and the last one may have restarted Postgres."""
    if "test_django" in sys.modules:
        sys.modules["test_django"].connection.close()


@pytest.fixture
def sql():
    "runs a statement in another session, and returns the first value"

    def run(text, *parameters):
        with psycopg.connect(URL, autocommit=True) as connection:
            cursor = connection.execute(text, parameters)
            return cursor.fetchone()[0] if cursor.description else None

    return run


@pytest.fixture
def unpaid(sql) -> None:
    sql("update invoice set paid = false")


@pytest.fixture
def steal(sql):
    "another client takes the lock, as after an expired lease"

    def run(fence):
        sql("select fencegate.force_release(%s)", fence)
        assert sql("select fencegate.acquire(%s)", fence)

    yield run
    sql("select fencegate.force_release('billed')")


@pytest.fixture
def restart_postgres():
    return lambda: subprocess.run(shlex.split(os.environ["RESTART_POSTGRES"]), check=True)
