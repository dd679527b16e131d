import asyncio
import threading
import unittest
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from conftest import URL, eventually
from django.conf import settings

from fencegate import Client, LeaseLost

address = urllib.parse.urlsplit(URL)
DATABASE = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": address.hostname,
    "PORT": address.port,
    "USER": address.username,
    "NAME": address.path[1:],
    "OPTIONS": {"application_name": "django"},
}
settings.configure(DATABASES={"default": DATABASE}, DEFAULT_AUTO_FIELD="django.db.models.AutoField", DEBUG=True)
django.setup()

from django.db import DatabaseError, connection, models, transaction
from django.test import TestCase


class Invoice(models.Model):
    paid = models.BooleanField()

    class Meta:
        app_label = "test"
        db_table = "invoice"


class Billed(models.Model):
    paid = models.BooleanField()

    class Meta:
        app_label = "test"
        db_table = "billed"


locks = Client(connection)


def test_writes_are_guarded(fence, steal):
    with locks.lock("billed"):
        Billed.objects.filter(id=7).update(paid=True)  # In autocommit
        with transaction.atomic():
            Billed.objects.filter(id=7).update(paid=True)
            with transaction.atomic():
                Billed.objects.filter(id=8).update(paid=True)
        row = Billed.objects.get(id=7)
        row.paid = False
        row.save()
    with pytest.raises(LeaseLost), locks.lock(fence):
        steal(fence)
        Invoice.objects.filter(id=7).update(paid=True)
    Invoice.objects.filter(id=9).update(paid=False)
    with pytest.raises(LeaseLost), locks.lock(fence + "1"), connection.cursor() as cursor:
        steal(fence + "1")
        cursor.execute("select 1; update invoice set paid = true where id = 9")
    assert not Invoice.objects.get(id=9).paid
    with pytest.raises(LeaseLost), locks.lock(fence + "2"):
        with transaction.atomic():
            Invoice.objects.count()
        steal(fence + "2")
        with transaction.atomic():
            Invoice.objects.filter(id=7).update(paid=True)
    Invoice.objects.filter(id=7).update(paid=True)


def test_transaction_that_the_program_begins_by_sql(fence, steal, sql):
    "it ends as the program says, and is guarded"

    def paid():
        return sql("select array_agg(id order by id) from invoice where paid")

    sql("update invoice set paid = false")
    with locks.lock("billed"), connection.cursor() as cursor:
        for begin in ("begin", " Start Transaction isolation level repeatable read;", "begin; update invoice set paid = true where id = 1"):
            cursor.execute(begin)
            cursor.execute("update invoice set paid = true where id = 2")
            cursor.execute("rollback")
            assert paid() is None
        cursor.execute("begin")
        cursor.execute("set transaction isolation level serializable")
        cursor.execute("savepoint a")
        cursor.execute("update billed set paid = true where id = 3")
        cursor.execute("rollback to a")
        cursor.execute("update billed set paid = true where id = 3")  # Needs the token again.
        cursor.execute("update invoice set paid = true where id = 3")
        assert paid() is None
        cursor.execute("commit and chain")
        assert paid() == [3]
        cursor.execute("update billed set paid = true where id = 4")
        with pytest.raises(DatabaseError, match="division by zero"):
            cursor.execute("select 1/0")
        cursor.execute("rollback")
        cursor.execute("update billed set paid = true where id = 4")
    for number, texts in enumerate((["begin", "update invoice set paid = true"], ["begin; update invoice set paid = true; commit"])):
        with pytest.raises(LeaseLost), locks.lock(fence + str(number)), connection.cursor() as cursor:
            cursor.execute("begin")
            cursor.execute("update invoice set paid = true where id = 5")
            cursor.execute("commit")
            steal(fence + str(number))
            for text in texts:
                cursor.execute(text)
    assert paid() == [3, 5]


def test_savepoint_that_is_rolled_back():
    with locks.lock("billed"), transaction.atomic():
        with pytest.raises(KeyError), transaction.atomic():
            Billed.objects.filter(id=7).update(paid=True)
            raise KeyError
        Billed.objects.filter(id=8).update(paid=True)


def test_lock_inside_atomic_is_refused(fence):
    with transaction.atomic(), pytest.raises(RuntimeError, match="outside atomic"), locks.lock(fence):
        pass


def test_enter(fence):
    with Client(URL).lock(fence) as lease:
        with transaction.atomic():
            lease.enter(connection)
        with pytest.raises(RuntimeError, match="autocommit"):
            lease.enter(connection)


def test_log_of_queries_has_no_token(fence, steal):
    connection.force_debug_cursor = True
    with pytest.raises(LeaseLost), locks.lock(fence) as lease:
        Invoice.objects.filter(id=7).update(paid=True)
        steal(fence)
        Invoice.objects.filter(id=7).update(paid=True)
    connection.force_debug_cursor = False
    assert "invoice" in str(connection.queries)
    assert lease.token.partition("-")[2] not in str(connection.queries)


def test_execute_wrapper_of_the_program_ends_with_its_block():
    def wrapper(execute, *query):
        return execute(*query)

    def request():
        with connection.execute_wrapper(wrapper):
            Invoice.objects.count()  # It connects.
        connection.close()
        return wrapper in connection.execute_wrappers

    with ThreadPoolExecutor() as pool:
        assert not pool.submit(request).result()


def test_other_threads(steal):
    errors = []

    def work():
        try:
            with locks.lock("billed"):
                Billed.objects.filter(id=7).update(paid=True)
        except Exception as error:
            errors.append(error)
        finally:
            connection.close()

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert errors == []


@pytest.mark.skipif(django.VERSION < (4, 2), reason="older versions have no asynchronous queries")
def test_async(fence, steal):
    async def main():
        async with locks.lock("billed"):
            await Billed.objects.filter(id=7).aupdate(paid=True)
        with pytest.raises(LeaseLost):
            async with locks.lock(fence):
                steal(fence)
                await Invoice.objects.filter(id=7).aupdate(paid=True)

    asyncio.run(main())


def test_in_a_test_case(fence):
    "a TestCase never commits: locks work in it, without the guard"

    class Case(TestCase):
        def runTest(self):
            with locks.lock(fence):
                Invoice.objects.filter(id=7).update(paid=True)
            with locks.lock(fence, wait=0):
                Invoice.objects.filter(id=7).update(paid=True)

    result = unittest.TestResult()
    Case().run(result)
    assert result.errors == result.failures == []
    assert result.testsRun == 1


def test_share_reconnects_for_its_names_and_closes_the_connections_of_its_threads(fence, sql):
    stop, of_names, of_work = threading.Event(), [], []

    def names():
        Invoice.objects.count()
        of_names.append(connection.connection)
        if len(of_names) == 2:
            sql("select pg_terminate_backend(%s, 60000)", connection.connection.info.backend_pid)
        return [f"{fence}:1"] if len(of_names) > 2 else []

    def work():
        Invoice.objects.count()
        of_work.append(connection.connection)
        stop.set()

    timeout = threading.Timer(30, stop.set)
    timeout.start()
    locks.share(fence, names, work, stop=stop)
    timeout.cancel()
    assert of_work
    eventually(lambda: of_work[0].closed and of_names[-1].closed)
