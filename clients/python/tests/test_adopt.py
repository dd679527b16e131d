"""Writes under the lease of another process: `adopt`, routes, and the number of another service's lock."""

import asyncio
import multiprocessing
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest
import sqlalchemy as sa
from conftest import URL
from django.http import HttpResponse
from django.test import RequestFactory
from fastapi import APIRouter, Depends, FastAPI, Response
from fastapi.testclient import TestClient
from support import Sql, Steal, make_engine, pay
from test_django import Invoice, connection

import fencegate
import fencegate.django
import fencegate.fastapi
from fencegate import Client, LeaseLost

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array_agg(id order by id) from invoice where paid"
# From the invoice's number and the headers to the response. The handler calls `before_write` first.
Post = Callable[[object, dict[str, str]], Any]
before_write: list[Callable[[], object]] = []


def test_adopt_neither_renews_nor_releases(fence: str, sql: Sql) -> None:
    engine, second = make_engine(), fence + "2"
    lease = Client(URL).lock(second, fence).acquire()
    assert list(lease.tokens) == [second, fence]
    with Client(engine).adopt(fence, lease.headers["Fencing-Token"]):
        pay(engine, 1)
    assert lease.release()
    with pytest.raises(LeaseLost), Client(engine).adopt(fence, lease.token) as adopted:
        pay(engine, 2)
    assert adopted.lost
    assert sql(PAID) == [1]
    with pytest.raises(ValueError, match="this is not a token") as caught:
        Client(engine).adopt(fence, lease.token + "0")
    assert lease.tokens[fence] not in str(caught.value)


def test_each_adopted_fence_is_entered(fence: str, steal: Steal, sql: Sql) -> None:
    """Also if the transaction has entered another fence with the same text."""
    engine, second = make_engine(), fence + "2"
    locks, lease = Client(engine), Client(URL).lock(fence, second).acquire()
    steal(second)
    with pytest.raises(LeaseLost), locks.adopt(fence, lease.token), engine.begin() as transaction:
        transaction.execute(sa.text("select 1"))
        with locks.adopt(second, lease.token):
            transaction.execute(sa.text("update invoice set paid = true"))
    assert sql(PAID) is None
    assert not lease.release()


def test_takeover_of_an_adopted_lease_is_named(fence: str, steal: Steal) -> None:
    """The successor disconnects the open transaction."""
    engine, token = make_engine(), (lease := Client(URL).lock(fence).acquire()).token
    with pytest.raises(LeaseLost), Client(engine).adopt(fence, token), engine.begin() as transaction:
        transaction.execute(sa.text("select 1"))
        steal(fence)
    assert not lease.release()


def test_take_with_a_number(fence: str, sql: Sql) -> None:
    engine = make_engine()
    locks = Client(engine)
    with pytest.raises(LeaseLost), locks.take(fence, number=2**40) as lease:
        assert lease.token.number == 2**40
        pay(engine, 1)
        sql("select fencegate.take(%s, number => %s)", fence, 2**40 + 5)
        pay(engine, 2)
    with pytest.raises(LeaseLost, match="its fence has had"), locks.take(fence, number=2**40 + 1, renew=list):
        pay(engine, 3)
    assert sql(PAID) == [1]
    with pytest.raises(TypeError, match="renew or number"):
        locks.take(fence)


def fastapi_route(fence: str, kind: str) -> Iterator[Post]:
    engine, app = make_engine("asyncpg" if kind == "async" else "psycopg"), FastAPI()
    route = app.post(
        "/{number}", dependencies=[fencegate.fastapi.require_token(Client(engine), fence + ":{number}")]
    )
    update = sa.text("update invoice set paid = true where id = :number")

    def connect() -> Iterator[Any]:
        with engine.connect() as connection:
            yield connection

    def handler(number: int, connection: Any = Depends(connect)) -> None:  # noqa: B008
        before_write[0]()
        connection.execute(update, {"number": number})
        connection.commit()

    async def async_handler(number: int) -> None:
        before_write[0]()
        async with engine.begin() as connection:
            await connection.execute(update, {"number": number})

    route(async_handler if kind == "async" else handler)
    with TestClient(app) as client:
        yield lambda number, headers: client.post(f"/{number}", headers=headers)
        if kind == "async":
            client.portal.call(engine.dispose)


def django_route(fence: str, kind: str) -> Iterator[Post]:
    decorate = fencegate.django.require_token(Client(connection), fence + ":{number}")

    @decorate
    def view(request: object, number: int) -> HttpResponse:
        before_write[0]()
        Invoice.objects.filter(id=number).update(paid=True)
        return HttpResponse()

    @decorate
    async def async_view(request: object, number: int) -> HttpResponse:
        before_write[0]()
        await Invoice.objects.filter(id=number).aupdate(paid=True)
        return HttpResponse()

    def post(number: object, headers: dict[str, str]) -> Any:
        request = RequestFactory().post("/", headers=headers)
        return (
            asyncio.run(async_view(request, number=number))
            if kind == "async"
            else view(request, number=number)
        )

    yield post


@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize("make_route", [fastapi_route, django_route])
def test_route(make_route: Any, kind: str, fence: str, sql: Sql, caplog: pytest.LogCaptureFixture) -> None:
    routes = make_route(fence, kind)
    post = next(routes)
    first, second = (Client(URL).lock(f"{fence}:{number}").acquire() for number in (1, 2))

    def problem(number: object, headers: dict[str, str]) -> tuple[int, str]:
        response = post(number, headers)
        text = response.content.decode()
        assert response.headers["Content-Type"] == "application/problem+json"
        assert all(lease.token[-32:] not in text + caplog.text for lease in (first, second))
        return response.status_code, text.split('"')[3].removeprefix("urn:fencegate:problem:")

    before_write[:] = [list]
    assert post(1, first.headers).status_code == 200
    before_write[:] = [lambda: pytest.fail("the handler ran")]
    assert problem(2, {}) == (428, "token-required")
    for malformed in ("", "7", second.token + "x", f"{2**63}-{'0' * 32}"):
        assert problem(2, {"Fencing-Token": malformed}) == (400, "token-malformed")
    assert problem(2, second.headers | {"X-Fencing-Token": first.token}) == (400, "token-malformed")
    assert problem("9" * 200, second.headers) == (400, "name-malformed")
    assert problem(2, first.headers) == (412, "token-stale")
    sql("update fencegate.current_token set server_run = 'earlier' where name = %s", second.name)
    assert problem(2, second.headers) == (409, "token-not-renewed")
    sql("select fencegate.renew(%s, %s)", second.name, second.token)
    before_write[:] = [second.release]  # After the first check.
    assert problem(2, second.headers) == (412, "token-stale")
    assert sql(PAID) == [1]
    assert first.release()
    next(routes, None)


@pytest.mark.parametrize("place", ["endpoint", "dependency", "prefix", "include_router"])
@pytest.mark.parametrize(
    ("kind", "value", "spellings"),
    [(int, 7, ["007", "+7", "7.0"]), (uuid.UUID, uuid.UUID(int=0xABC), [f"{0xABC:032X}"])],
)
def test_spellings_of_one_row_are_one_fence(
    fence: str, place: str, kind: Any, value: Any, spellings: Any
) -> None:
    locks, app, router = Client(URL), FastAPI(), APIRouter()
    guard = fencegate.fastapi.require_token(locks, fence + ":{key}")

    def typed(key: kind) -> None:
        pass

    def indirect(_: None = Depends(typed)) -> None:
        pass

    path, prefix = ("/pay", "/{key}") if place == "prefix" else ("/{key}/pay", "")
    endpoint = {"dependency": indirect, "include_router": lambda: None}.get(place, typed)
    router.post(path, dependencies=[guard])(endpoint)
    dependencies = [Depends(typed)] if place == "include_router" else []
    app.include_router(router, prefix=prefix, dependencies=dependencies)
    post = TestClient(app).post
    with locks.lock(f"{fence}:{value}") as lease:
        for spelling in spellings:
            assert post(f"/{spelling}/pay", headers=lease.headers).status_code == 200
            with locks.lock(f"{fence}:{spelling}") as rival:
                assert post(f"/{spelling}/pay", headers=rival.headers).status_code == 412


def test_fence_has_the_type_of_the_route_that_a_request_is_forwarded_to(fence: str) -> None:
    locks, app, router, billing = Client(URL), FastAPI(), APIRouter(), FastAPI()

    @billing.post("/{key}/pay", dependencies=[fencegate.fastapi.require_token(locks, fence + ":{key}")])
    def pay(key: int) -> None:
        pass

    class Forward(Response):
        async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
            await billing(dict(scope), receive, send)

    router.post("/{rest:path}")(lambda: Forward())
    app.include_router(router)
    with locks.lock(f"{fence}:7") as lease:
        assert TestClient(app).post("/007/pay", headers=lease.headers).status_code == 200


def pay_in_another_process(fence: str, token: str, number: int) -> None:
    engine = make_engine()
    with Client(engine).adopt(fence, token):
        pay(engine, number)


def test_process_pool_that_does_not_fork(fence: str, steal: Steal, sql: Sql) -> None:
    """As by default since Python 3.14. Its workers inherit no lease, and `wrap` cannot reach them."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        with pytest.raises(LeaseLost) as caught, Client(URL).lock(fence) as lease:
            pool.submit(pay_in_another_process, fence, lease.token, 1).result()
            steal(fence)
            pool.submit(pay_in_another_process, fence, lease.token, 2).result()
    assert (caught.value.fences, sql(PAID)) == ((fence,), [1])
