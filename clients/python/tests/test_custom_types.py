"""Applications teach their driver to send and read types in their own way. That must not affect a lock."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import psycopg
import psycopg2.extensions
import psycopg2.extras
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from psycopg.adapt import Loader
from psycopg.rows import dict_row
from psycopg.types.json import JsonbDumper
from sqlalchemy.util import greenlet_spawn
from support import Sql, Steal, make_engine, pay

from fencegate import Client, LeaseLost, LockHeld

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array_agg(id order by id) from invoice where paid"
TYPES = ("bool", "int4", "int8", "float8", "text", "int4[]")


class Boxed:
    """A value that is true, whatever Postgres has sent."""

    def __init__(self, *_: object) -> None:
        pass


class BoxedLoader(Loader):
    def load(self, data: object) -> Boxed:
        return Boxed()


def customize_psycopg(connection: Any) -> None:
    connection.row_factory = dict_row
    for kind in (list, str, int):
        connection.adapters.register_dumper(kind, JsonbDumper)
    for name in TYPES:
        info = psycopg.postgres.types[name]
        connection.adapters.register_loader(info.array_oid if "[" in name else info.oid, BoxedLoader)


def customize_psycopg2(connection: Any) -> None:
    infos = {name: psycopg.postgres.types[name] for name in TYPES}
    oids = tuple(info.array_oid if "[" in name else info.oid for name, info in infos.items())
    psycopg2.extensions.register_type(psycopg2.extensions.new_type(oids, "BOXED", Boxed), connection)


async def customize_asyncpg(connection: Any) -> None:
    for name in ("bool", "int4", "int8", "float8"):
        await connection.set_type_codec(name, schema="pg_catalog", encoder=json.dumps, decoder=Boxed)


CUSTOMIZE: dict[str, Callable[[Any], object]] = {
    "psycopg": customize_psycopg,
    "psycopg2": customize_psycopg2,
    "psycopg_async": lambda connection: customize_psycopg(connection.driver_connection),
    "asyncpg": lambda connection: connection.run_async(customize_asyncpg),
}


@pytest.fixture(autouse=True)
def adapters_of_psycopg2(monkeypatch: pytest.MonkeyPatch) -> None:
    """They apply to the whole process."""
    for kind in (list, str, int):
        key = kind, psycopg2.extensions.ISQLQuote
        monkeypatch.setitem(psycopg2.extensions.adapters, key, psycopg2.extras.Json)


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", CUSTOMIZE)
def test_lock_and_guard_ignore_them(
    driver: str, autocommit: bool, fence: str, sql: Sql, steal: Steal
) -> None:
    outer = make_engine(driver, autocommit=autocommit)
    engine = getattr(outer, "sync_engine", outer)

    def main() -> None:
        engine.connect().close()  # SQLAlchemy's own first queries need the usual types.
        engine.dispose()
        sa.event.listen(engine, "connect", lambda connection, _: CUSTOMIZE[driver](connection))
        locks = Client(engine)
        with pytest.raises(LeaseLost), locks.lock(fence, ttl=3) as lease:
            pay(engine, 1)
            with engine.begin() as connection:
                connection.exec_driver_sql("do $$ begin update invoice set paid = true where id = 2; end $$")
                if not autocommit:
                    lease.enter(connection)
            deadline = lease._grant.deadline
            eventually(lambda: lease._grant.deadline > deadline)
            steal(fence)
            with pytest.raises(LeaseLost):
                pay(engine, 3)
            assert lease.lost
        with pytest.raises(LockHeld, match=r"for \d+ more seconds"):
            locks.lock(fence, wait=0.1).acquire(guard=False)
        engine.dispose()

    asyncio.run(greenlet_spawn(main))
    assert sql(PAID) == [1, 2]


@pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=["psycopg", "psycopg2"])
def test_enter_ignores_them(driver: Any, fence: str, steal: Steal) -> None:
    connection = driver.connect(URL)
    CUSTOMIZE[driver.__name__](connection)
    lease = Client(URL).lock(fence).acquire()
    lease.enter(connection)
    connection.commit()
    steal(fence)
    with pytest.raises(LeaseLost):
        lease.enter(connection)
    connection.close()
