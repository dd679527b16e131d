"""A guarded engine that leads to a replica, with each driver."""

from collections.abc import Iterator
from contextlib import closing, nullcontext
from typing import Any

import pytest
import sqlalchemy as sa
from conftest import URL
from support import DRIVERS, make_engine, pay, run_blocking

from fencegate import Client


@pytest.fixture(scope="module")
def standby_url() -> Iterator[str]:
    from servers import Servers

    with closing(Servers()) as servers:
        yield str(sa.engine.make_url(URL).set(port=servers.standby(URL)))


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_reads_run_and_nothing_passes_for_a_loss(
    standby_url: str, fence: str, driver: str, autocommit: bool
) -> None:
    def program(engine: Any) -> None:
        Client(engine)
        with Client(URL).lock(fence) as lease:
            with engine.begin() as connection:
                assert connection.exec_driver_sql("select count(*) from invoice").scalar() == 9
                connection.exec_driver_sql("do $$ begin perform 1; end $$")
            with pytest.raises(sa.exc.DBAPIError, match="read-only transaction"):
                pay(engine)
            with pytest.raises(sa.exc.DBAPIError, match="is a standby"), engine.begin() as connection:
                lease.enter(connection)
            assert not lease.lost

    run_blocking(make_engine(driver, autocommit=autocommit, url=standby_url), program)


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", DRIVERS)
def test_reads_run_with_require_lease(standby_url: str, fence: str, driver: str, autocommit: bool) -> None:
    def program(engine: Any) -> None:
        Client(engine, require_lease=True)
        for block in (nullcontext(), Client(URL).lock(fence)):
            with block, engine.begin() as connection:
                assert connection.exec_driver_sql("select count(*) from invoice").scalar() == 9
        with pytest.raises(sa.exc.DBAPIError, match="read-only transaction"):
            pay(engine)

    run_blocking(make_engine(driver, autocommit=autocommit, url=standby_url), program)
