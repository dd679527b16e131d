"""Runs the recipes of docs/guide/testing.md, each in a small project with an empty database."""

import os
import re
import subprocess
import sys
import urllib.parse
from pathlib import Path

from conftest import URL
from support import ROOT, new_database

CONFTEST, PYTEST_TESTS, SETTINGS, DJANGO_TESTS = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/guide/testing.md").read_text(), re.DOTALL
)
SQLALCHEMY_SHOP = """
import os, fencegate, sqlalchemy
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"].replace("postgres:", "postgresql+psycopg2:"))
locks = fencegate.Client(engine, require_lease=True)

def execute(sql):
    with engine.begin() as connection:
        connection.exec_driver_sql(sql)

def create_tables(admin):
    admin.execute("create table invoice (id int, paid bool); select fencegate.protect('invoice', 'billing')")

def bill(day, charge):
    return locks.once_for("billing", day, lambda: (charge(), execute("update invoice set paid = true")))
"""
MORE_PYTEST_TESTS = """
@pytest.mark.parametrize("again", range(2))
def test_nothing_is_done_held_or_reserved(admin, again):
    assert shop.bill("2026-03-01", charge=lambda: None).ran
    assert shop.locks.once("hourly", 3600, lambda: None).ran
    assert admin.execute("select fencegate.acquire('forgotten', '1 h')").fetchone()[0]
"""
DJANGO_SHOP = {
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/fixtures/invoices.json": '[{"model": "shop.invoice", "pk": 7, "fields": {"paid": false}}]',
    "shop/models.py": """
from django.db import models
class Invoice(models.Model):
    paid = models.BooleanField()
""",
    "shop/migrations/0001_initial.py": """
from django.db import migrations
class Migration(migrations.Migration):
    operations = [
        migrations.RunSQL("create table shop_invoice (id serial primary key, paid bool)"),
        migrations.RunSQL("select fencegate.protect('shop_invoice', 'billing')"),
        migrations.RunSQL("create table note (n int); select fencegate.protect('note', mode => 'optional')"),
    ]
""",
    "shop/jobs.py": """
import fencegate
from django.conf import settings
from django.db import connection
from shop.models import Invoice
locks = fencegate.Client(connection, require_lease=settings.REQUIRE_LEASE)

def bill(day, charge):
    return locks.once_for("billing", day, lambda: (charge(), Invoice.objects.update(paid=True)))
""",
}
MORE_DJANGO_TESTS = """
from django.db import DatabaseError, connection, transaction
from django.test import TestCase
from fencegate.django_testing import lift_protections, reset
from shop.jobs import locks

class Committing(TransactionTestCase):
    fixtures = ["invoices"]

    def test_job_is_due_and_the_table_is_protected(self):
        self.assertTrue(bill("2026-03-01", charge=lambda: None).ran)
        self.assertRaisesRegex(DatabaseError, "has no token", Invoice.objects.update, paid=False)
        self.assertRaisesRegex(RuntimeError, "autocommit", lift_protections)

    test_again = test_job_is_due_and_the_table_is_protected

class OptionalMode(TestCase):
    def write(self, token):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("select set_config('fencegate.token', %s, true)", [token])
            lift_protections()
            cursor.execute("insert into note values (1)")

    def test_table_is_lifted_only_if_a_token_is_required(self):
        self.write("")
        self.assertRaisesRegex(DatabaseError, "is stale", self.write, "1-" + "0" * 32)
        self.write("required")

class RollingBack(TestCase):
    def setUp(self):
        lift_protections()
        self.addCleanup(reset)

    def test_complete_names_the_remedy_and_leaves_the_job_due(self):
        Invoice.objects.create(paid=False)
        with self.assertRaisesRegex(RuntimeError, "use a TransactionTestCase"):
            locks.once_for("billing", "2026-03-01", transaction.atomic(lambda run: run.complete(connection)))
        self.assertTrue(bill("2026-03-01", charge=lambda: None).ran)

    test_again = test_complete_names_the_remedy_and_leaves_the_job_due
"""


def run_project(folder: Path, files: dict[str, str], command: str, **variables: str) -> str:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    words = [sys.executable, "-m", *command.split()]
    result = subprocess.run(words, cwd=folder, env=os.environ | variables, capture_output=True, text=True)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    return output


def test_pytest_recipe(tmp_path: Path) -> None:
    tests = PYTEST_TESTS + MORE_PYTEST_TESTS
    files = {"shop.py": SQLALCHEMY_SHOP, "conftest.py": CONFTEST, "test_billing.py": tests}
    variables = {"DATABASE_URL": new_database(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    assert "3 passed" in run_project(tmp_path, files, "pytest", **variables)


def test_django_recipe(tmp_path: Path, fence: str) -> None:
    address = urllib.parse.urlsplit(URL)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": fence, "USER": address.username}
    database |= {"HOST": address.hostname, "PORT": str(address.port)}
    settings = f"SECRET_KEY = 'x'\nINSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database!r}}}\n"
    settings += "REQUIRE_LEASE = True\n"
    files = DJANGO_SHOP | {"settings.py": settings + SETTINGS, "tests.py": DJANGO_TESTS + MORE_DJANGO_TESTS}
    assert "Ran 6 tests" in run_project(tmp_path, files, "django test --noinput --settings=settings")
