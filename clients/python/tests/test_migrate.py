"""`Client.migrate`, with which an application installs the schema at its start."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
from support import DRIVERS, Sql, make_engine, new_database, run_blocking

from fencegate import Client, Error


@pytest.mark.parametrize("driver", DRIVERS)
def test_migrate_installs_the_schema_and_reports_warnings(
    driver: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = new_database()

    def program(engine: Any) -> None:
        locks = Client(engine, require_lease=True)
        assert locks.migrate() == []
        admin.execute("create table lost (); select fencegate.protect('lost', 'f')")
        admin.execute("alter table lost disable trigger user")
        (warning,) = locks.migrate()
        assert "fencegate.protect('public.lost', fence => 'f'" in warning
        assert caplog.messages == [warning]
        with locks.lock("f"), engine.begin() as connection:
            connection.exec_driver_sql("insert into lost default values")

    with psycopg.connect(url, autocommit=True) as admin:
        run_blocking(make_engine(driver, url=url), program)
        assert admin.execute("table lost").rowcount == 1


def test_several_programs_migrate_at_once() -> None:
    url = new_database()
    with ThreadPoolExecutor() as threads:
        assert list(threads.map(Client.migrate, [Client(url) for _ in range(3)])) == [[], [], []]
    assert Client(url).once("nightly", 600, list).ran


def test_role_that_may_not_migrate_learns_the_remedy(fence: str, sql: Sql) -> None:
    sql(f"create role r{fence} login")
    with pytest.raises(Error, match="as the owner of the database"):
        Client(new_database().replace("postgres@", f"r{fence}@")).migrate()


def test_migrate_needs_a_database() -> None:
    with pytest.raises(TypeError, match="migrate needs a database"):
        Client(gateway="http://gateway.invalid").migrate()
