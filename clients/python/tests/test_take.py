"""What `take` concludes from the result of `renew`. test_services.py runs it with Redis."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest
from conftest import URL
from support import Sql, make_engine, pay

from fencegate import Client, LeaseLost

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array(select id from invoice where paid order by id)"


async def later(result: object) -> object:
    return result


def test_unconfirmed_lock_does_not_replace_the_holder(fence: str, sql: Sql) -> None:
    async def take_async(renew: Callable[[], object]) -> None:
        async with locks.take(fence, renew=renew):
            pay(engine, 1)

    engine = make_engine()
    locks = Client(engine)
    with locks.take(fence, renew=lambda: True):
        with pytest.raises(LeaseLost, match="returned False"), locks.take(fence, renew=lambda: False):
            pay(engine, 1)
        with pytest.raises(TypeError, match="async with"), locks.take(fence, renew=lambda: later(True)):
            pay(engine, 1)
        for renew in (lambda: False, lambda: later(False), lambda: later(later(False))):
            with pytest.raises(LeaseLost, match="returned False"):
                asyncio.run(take_async(renew))
        for renew in (lambda: 0, lambda: later(0)):
            with pytest.raises(LeaseLost, match=r"returned 0.*return True"):
                asyncio.run(take_async(renew))
        pay(engine, 2)
    assert sql(PAID) == [2]


def test_other_results_and_a_number_give_a_token(fence: str, sql: Sql) -> None:
    engine = make_engine()
    ways = [{"renew": lambda: None}, {"renew": lambda: 1}, {"renew": lambda: later(True), "number": 100}]
    for number, options in enumerate(ways, 1):
        with Client(engine).take(fence, **options):
            pay(engine, number)
    assert sql(PAID) == [1, 2, 3]


def test_renew_decides_after_a_restart(fence: str, sql: Sql, restart_postgres: Callable[[], object]) -> None:
    engine = make_engine()
    Client(engine)
    has_restarted = asyncio.Event()

    async def hold(number: int, renew: Callable[[], object], taken: asyncio.Queue[int]) -> None:
        with suppress(LeaseLost):
            async with Client(URL).take(f"{fence}{number}", renew=renew):
                taken.put_nowait(number)
                await has_restarted.wait()
                await asyncio.to_thread(pay, engine, number)

    def is_before() -> bool:
        return not has_restarted.is_set()

    async def main() -> None:
        renewals = [lambda: True, lambda: later(True), is_before, lambda: later(is_before())]
        taken: asyncio.Queue[int] = asyncio.Queue()
        holders = asyncio.gather(*(hold(number, renew, taken) for number, renew in enumerate(renewals, 1)))
        for _ in renewals:
            await taken.get()
        restart_postgres()
        has_restarted.set()
        await holders

    asyncio.run(main())
    assert sql(PAID) == [1, 2]
