"""The parts of a Django view under `require_token` that run after it has returned."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import django
import pytest
from asgiref.sync import sync_to_async
from conftest import URL
from django.db import transaction
from django.http import HttpResponse, StreamingHttpResponse
from django.template.response import SimpleTemplateResponse
from django.test import RequestFactory
from support import Sql, Steal
from test_django import Invoice, connection, locks

from fencegate import Client, Lease, LeaseLost, held
from fencegate.django import require_token

pytestmark = pytest.mark.usefixtures("unpaid")
PAID = "select array(select id from invoice where paid order by id)"


@pytest.fixture
def lease(fence: str) -> Iterator[Lease]:
    """The caller's."""
    yield (lease := Client(URL).lock(fence).acquire())
    lease.release()


def pay(number: int) -> int:
    return int(Invoice.objects.filter(id=number).update(paid=True))


def pay_and_close(number: int) -> int:
    try:
        return pay(number)
    finally:
        connection.close()


def pay_in_executor(number: int) -> int:
    with ThreadPoolExecutor() as executor:
        return executor.submit(pay_and_close, number).result()


def respond(lease: Lease, view: Callable[[], Any], method: str = "POST") -> Any:
    """As with ATOMIC_REQUESTS."""
    request = RequestFactory().generic(method, "/", HTTP_FENCING_TOKEN=lease.token)
    return transaction.atomic(require_token(locks, lease.name)(lambda _request: view()))(request)


@pytest.mark.parametrize("write", [pay, pay_in_executor])
def test_stream_writes_until_a_takeover(
    write: Callable[[int], int], lease: Lease, steal: Steal, sql: Sql
) -> None:
    chunks = iter(respond(lease, lambda: StreamingHttpResponse(map(write, [1, 2]))))
    assert (next(chunks), held()) == (b"1", ())
    steal(lease.name)
    with pytest.raises(LeaseLost):
        next(chunks)
    assert sql(PAID) == [1]


@pytest.mark.skipif(django.VERSION < (4, 2), reason="older versions have no asynchronous streams")
def test_async_stream_writes_until_a_takeover(lease: Lease, steal: Steal, sql: Sql) -> None:
    async def payments() -> AsyncIterator[int]:
        yield await sync_to_async(pay_and_close)(1)
        steal(lease.name)
        yield await sync_to_async(pay_and_close)(2)

    @require_token(locks, lease.name)
    async def view(_request: object) -> Any:
        return StreamingHttpResponse(payments())

    async def read() -> list[bytes]:
        response = await view(RequestFactory().post("/", HTTP_FENCING_TOKEN=lease.token))
        return [chunk async for chunk in response]

    with pytest.raises(LeaseLost):
        asyncio.run(read())
    assert sql(PAID) == [1]


def test_stream_keeps_a_lock_of_its_own_across_chunks(lease: Lease, steal: Steal, sql: Sql) -> None:
    def payments() -> Iterator[int]:
        with locks.lock(lease.name + "own") as own:
            yield pay(1)
            steal(own.name)
            yield pay(2)

    with pytest.raises(LeaseLost):
        list(respond(lease, lambda: StreamingHttpResponse(payments())))
    assert sql(PAID) == [1]


def test_stream_of_a_get_can_be_read_after_the_release(lease: Lease) -> None:
    invoices = Invoice.objects.filter(id__lt=4).order_by("id")
    response = respond(lease, lambda: StreamingHttpResponse(row.id for row in invoices.iterator(2)), "GET")
    lease.release()
    assert b"".join(response) == b"123"


@pytest.mark.parametrize("write", [pay, pay_in_executor])
def test_commit_hook_writes_until_a_takeover(
    write: Callable[[int], int], lease: Lease, steal: Steal, sql: Sql
) -> None:
    def view() -> Any:
        for hook in (lambda: write(1), lambda: steal(lease.name), lambda: write(2)):
            transaction.on_commit(hook)
        return HttpResponse()

    with pytest.raises(LeaseLost):
        respond(lease, view)
    assert sql(PAID) == [1]


class PayingTemplate:
    def render(self, context: dict[str, int], _request: object) -> str:
        return str(pay(context["number"]))


def test_template_writes_until_a_takeover(lease: Lease, steal: Steal, sql: Sql) -> None:
    first, second = (respond(lease, lambda: SimpleTemplateResponse(PayingTemplate())) for _ in range(2))
    first.context_data, second.context_data = {"number": 1}, {"number": 2}  # As a middleware may do.
    first.add_post_render_callback(lambda response: pickle.loads(pickle.dumps(response)))  # As a cache does.
    assert (first.render().content, held()) == (b"1", ())
    steal(lease.name)
    with pytest.raises(LeaseLost):
        second.render()
    assert sql(PAID) == [1]


def test_commit_hook_of_a_middleware_gets_no_token(lease: Lease, sql: Sql) -> None:
    with transaction.atomic():
        transaction.on_commit(lambda: pay(1))
        respond(lease, HttpResponse)
        lease.release()
    assert sql(PAID) == [1]


def test_task_that_a_commit_hook_submits_can_follow_the_release(lease: Lease, sql: Sql) -> None:
    is_released = Event()

    def view() -> Any:
        transaction.on_commit(lambda: executor.submit(lambda: is_released.wait(60) and pay_and_close(1)))
        return HttpResponse()

    with ThreadPoolExecutor() as executor:
        respond(lease, view)
        lease.release()
        is_released.set()
    assert sql(PAID) == [1]
