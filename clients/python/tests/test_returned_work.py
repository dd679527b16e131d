"""Work that a function returns instead of doing it: it runs under the lock, is rejected, or is reported."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from typing import Annotated, Any

import pytest
from conftest import URL
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils.decorators import method_decorator
from django.utils.functional import SimpleLazyObject
from django.views import View
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from support import Sql, Steal, make_engine, pay

from fencegate import Client, Lease, LeaseLost, held
from fencegate.django import require_token

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array(select id from invoice where paid order by id)"

Function = Callable[..., Any]
Log = pytest.LogCaptureFixture


def decorated(function: Function, adapt: Function = lambda result: result) -> Function:
    return functools.wraps(function)(lambda *arguments: adapt(function(*arguments)))


def decorated_async(function: Function) -> Function:
    @functools.wraps(function)
    async def call() -> Any:
        return function()

    return call


async def coroutine() -> int:
    return len(held())


def generator() -> Iterator[int]:
    yield len(held())


async def async_generator() -> AsyncIterator[int]:
    yield len(held())


class AsyncCallable:
    async def __call__(self) -> int:
        return len(held())


ENTRY_POINTS: dict[str, Callable[[Client, str, Function], Any]] = {
    "lock": lambda locks, name, work: locks.lock(name)(work)(),
    "job": lambda locks, name, work: locks.once_for(name, 1, work),
    "job decorator": lambda locks, name, work: locks.once_for(name, lambda: 1)(work)(),
    "leader": lambda locks, name, work: locks.lead(name, work),
}


def run(entry: str, locks: Client, name: str, work: Function) -> Any:
    result = ENTRY_POINTS[entry](locks, name, work)
    result = asyncio.run(result) if asyncio.iscoroutine(result) else result
    return getattr(result, "value", result)


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_own_body_that_has_not_started_is_rejected(entry: str, fence: str, sql: Sql) -> None:
    locks = Client(URL)
    for work in (
        *map(decorated, (coroutine, generator, async_generator, AsyncCallable())),
        functools.partial(decorated(coroutine)),
        decorated_async(coroutine),
        contextlib.contextmanager(generator),
        contextlib.asynccontextmanager(async_generator),
    ):
        with pytest.raises(TypeError, match="would run after the lock"):
            run(entry, locks, fence, work)
    assert sql("select fencegate.done_for(%s)", fence) is None
    assert locks.holder(fence) is None


def test_generator_does_not_use_up_the_period(fence: str) -> None:
    locks = Client(URL)
    with pytest.raises(TypeError, match="generator"):
        locks.once(fence, 3600, async_generator)
    assert locks.once(fence, 3600, list).ran


@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_work_that_ends_in_the_call_runs_under_the_lock(entry: str, fence: str, caplog: Log) -> None:
    locks = Client(URL)
    works = [decorated(coroutine, asyncio.run), decorated(generator, sum), AsyncCallable()]
    assert [run(entry, locks, f"{fence}{number}", work) for number, work in enumerate(works)] == [1, 1, 1]
    assert "has returned work" not in caplog.text


def test_other_unfinished_work_gets_one_warning(fence: str, caplog: Log) -> None:
    async def start(rows: AsyncIterator[int]) -> AsyncIterator[int]:
        await anext(rows)
        return rows

    @functools.wraps(async_generator)
    async def started() -> AsyncIterator[int]:
        return await start(async_generator())

    locked = Client(URL).lock(fence)
    for _ in range(2):
        assert asyncio.run(locked(lambda: coroutine())()) == 0
        assert list(locked(lambda: generator())()) == [0]
        assert not locked(lambda: Future())().done()
        assert asyncio.run(locked(started)())
    assert caplog.text.count("has returned work that has not ended") == 4


def test_lazy_values_are_left_alone(fence: str, caplog: Log) -> None:
    locked = Client(URL).lock(fence)
    assert list(locked(lambda: (row for row in [1]))()) == [1]
    locked(lambda: SimpleLazyObject(pytest.fail))()
    assert "has returned work" not in caplog.text


def test_wrap_keeps_the_lease_for_a_returned_coroutine(fence: str, steal: Steal, sql: Sql) -> None:
    async def write(number: int) -> None:
        pay(engine, number)

    engine = make_engine()
    lease = Client(engine).lock(fence).acquire(guard=False)
    asyncio.run(lease.wrap(lambda: write(1))())
    steal(fence)
    with pytest.raises(LeaseLost):
        asyncio.run(lease.wrap(decorated(write))(2))
    assert sql(PAID) == [1]
    with pytest.raises(TypeError, match="generator"):
        lease.wrap(decorated(generator))()
    lease.release()


@pytest.mark.skipif(not hasattr(View, "view_is_async"), reason="async classes need Django 4.1")
@pytest.mark.parametrize("place", ["as_view", "dispatch"])
def test_async_class_based_view_is_guarded(place: str, fence: str, steal: Steal, sql: Sql) -> None:
    class Pay(View):
        async def post(self, _request: object, number: int) -> HttpResponse:
            if number == 2:
                steal(fence)
            pay(engine, number)
            return HttpResponse()

    engine = make_engine()
    locks = Client(engine)
    guard = require_token(locks, fence)
    view = guard(Pay.as_view()) if place == "as_view" else method_decorator(guard, place)(Pay).as_view()
    lease = locks.lock(fence).acquire(guard=False)
    request = RequestFactory().post("/", HTTP_FENCING_TOKEN=lease.token)
    assert [asyncio.run(view(request, number=number)).status_code for number in (1, 2, 3)] == [200, 412, 412]
    assert asyncio.run(view(RequestFactory().post("/"), number=4)).status_code == 428
    assert sql(PAID) == [1]
    lease.release()


@pytest.mark.parametrize(("way", "warnings"), [("context", 1), ("enter", 0), ("wrap", 0)])
def test_lock_in_a_synchronous_dependency(way: str, warnings: int, fence: str, caplog: Log) -> None:
    engine, app = make_engine(), FastAPI()
    locks = Client(engine)

    def lock() -> Iterator[Lease]:
        with locks.lock(fence) as lease:
            yield lease

    @app.post("/")
    def endpoint(lease: Annotated[Lease, Depends(lock)]) -> None:
        if way == "enter":
            with engine.begin() as connection:
                lease.enter(connection)
        else:
            (lease.wrap(pay) if way == "wrap" else pay)(engine)

    assert [TestClient(app).post("/").status_code for _ in range(2)] == [200, 200]
    assert caplog.text.count("make the dependency or generator `async`") == warnings


@pytest.mark.parametrize("suffix", ["", ":{number}"])
def test_decorator_that_changes_the_arguments_names_the_remedy(suffix: str, fence: str) -> None:
    lock = Client(URL).lock(fence + suffix)
    remedy = r"use `with locks\.lock\(\.\.\.\)` inside the function"

    class Pay(View):
        def post(self, request: Any, number: int) -> None:
            pass

    def bill(session: object, number: int) -> None:
        pass

    with pytest.raises(TypeError, match=remedy):
        method_decorator(lock, "post")(Pay).as_view()(RequestFactory().post("/"), number=7)
    with pytest.raises(TypeError, match=f"bill: missing a required argument.*{remedy}"):
        lock(functools.wraps(bill)(lambda number: bill("session", number)))(7)


def test_annotations_may_name_types_that_only_a_type_checker_imports(fence):
    locks = Client(URL)

    @locks.lock(fence + "{invoice}")
    def pay(invoice: Invoice) -> Receipt:  # noqa: F821
        return invoice

    def report(lease: TypedLease) -> Receipt:  # noqa: F821
        return lease.name

    assert pay(7) == 7
    assert locks.once(fence, 600, report).value == fence
