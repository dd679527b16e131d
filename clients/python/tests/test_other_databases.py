"""On SQLite, a client can be created, and its first use says that it needs Postgres."""

import sqlite3
from collections.abc import Callable

import pytest
import sqlalchemy as sa
from support import python

from fencegate import Client

DJANGO = """
import django, fencegate
from django.conf import settings
from django.db import connection

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
locks = fencegate.Client(connection)
for _ in ("before the first query", "after it"):
    try:
        with locks.lock("billing"):
            pass
    except TypeError as error:
        print(error)
    connection.cursor().execute("select 1")
"""
USES: dict[str, Callable[[Client], object]] = {
    "lock": lambda locks: locks.lock("billing").acquire(guard=False),
    "once": lambda locks: locks.once("billing", 600, pytest.fail),
    "lead": lambda locks: locks.lead("billing", pytest.fail),
    "holder": lambda locks: locks.holder("billing"),
    "migrate": Client.migrate,
}


@pytest.mark.parametrize("use", USES)
def test_engine(use: str) -> None:
    engine = sa.create_engine("sqlite://")
    locks = Client(engine)
    with pytest.raises(TypeError, match=r"needs Postgres.*cannot use sqlite"):
        USES[use](locks)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("select 1").scalar() == 1


def test_function_that_connects() -> None:
    with pytest.raises(TypeError, match=r"needs Postgres.*cannot use sqlite3"):
        Client(lambda: sqlite3.connect(":memory:")).lock("billing").acquire()


def test_django() -> None:
    with python(DJANGO) as program:
        errors = program.communicate(timeout=60)[0].splitlines()
    assert program.returncode == 0
    assert len(errors) == 2
    assert all("needs Postgres" in error and "SQLite" in error for error in errors)
