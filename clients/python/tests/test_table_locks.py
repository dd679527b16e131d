"""A script that begins with `set role` and `lock table`, with each driver."""

import inspect
from typing import Any

import pytest
from sqlalchemy.util import await_only
from support import DRIVERS, Sql, make_engine, run_blocking

from fencegate import Client


@pytest.mark.parametrize("driver", DRIVERS)
def test_one_of_the_roles_needs_the_grant(driver: str, fence: str, sql: Sql) -> None:
    name = f"books_{fence}"
    sql(f"create role {name}; create table {name} (n name default user); grant all on {name} to {name}")
    script = f"set local role {name}; lock table {name}; insert into {name} default values"

    def run(connection: Any, text: str) -> None:
        result = (connection if driver == "asyncpg" else connection.cursor()).execute(text)
        if inspect.isawaitable(result):
            await_only(result)

    def program(engine: Any) -> None:
        with Client(engine).lock(fence), engine.connect() as checkout:
            connection = checkout.connection.driver_connection
            run(connection, f"set transaction isolation level repeatable read; {script}")
            run(connection, script)
            run(connection, f"begin; set role {name}; insert into {name} default values; commit")
            for lock in ("", f"lock table {name};"):
                run(connection, f"set local role none; {lock} insert into {name} values ('login')")
            run(connection, "reset role")

    run_blocking(make_engine(driver, autocommit=True), program)
    assert sql(f"select count(*) from {name} where n = '{name}'") == 3
    assert sql(f"select count(*) from {name} where n = 'login'") == 2
