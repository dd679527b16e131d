"""The client on a schema that is too old, and its own `migrate`."""

import gzip
import shutil
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from support import ROOT, Sql, command, make_engine, new_database

import fencegate
from fencegate import Client


@pytest.fixture
def oldest(sql: Sql) -> str:
    """A database with the oldest schema that a release has stored."""
    from servers import program

    sql("do $$ begin create role app; exception when duplicate_object then end $$")
    url, dump = new_database(), min(ROOT.glob("tests/compatibility/*/postgres.sql.gz"))
    psql = [program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", "-o/dev/null", url]
    subprocess.run(psql, input=gzip.decompress(dump.read_bytes()), check=True)
    return url


def test_calls_name_migrate_until_it_has_run(oldest: str) -> None:
    locks = Client(oldest)
    with pytest.raises(fencegate.OldSchema, match="python -m fencegate migrate"):
        locks.once("nightly", 600, pytest.fail)
    assert "python -m fencegate migrate" in command("history", "nightly", url=oldest).stderr
    assert "python -m fencegate migrate" in command("status", url=oldest).stderr
    assert command("migrate", url=oldest).stdout == "the schema fencegate is up to date\n"
    assert locks.once("nightly", 600, list).ran


def test_guard_checks_the_schema_without_aborting_the_transaction(oldest: str) -> None:
    engine = make_engine(url=oldest)
    locks = Client(engine)
    with psycopg.connect(oldest, autocommit=True) as holder:
        ((token,),) = holder.execute("select fencegate.acquire('adopted')")
    with locks.adopt("adopted", token), engine.begin() as connection:
        connection.exec_driver_sql("create table kept ()")
        with pytest.raises(fencegate.Error, match="python -m fencegate migrate"):
            connection.exec_driver_sql("commit; drop table kept")
        assert connection.exec_driver_sql("select count(*) from kept").scalar() == 0


def test_migrate_shows_warnings_and_never_downgrades() -> None:
    url = new_database()
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("drop role if exists modest; create role modest login")
        admin.execute(f"alter database {url.rpartition('/')[2]} owner to modest")
        admin.execute("create publication reports for all tables")
        result = command("migrate", url.replace("postgres@", "modest@"))
        assert result.stdout == "created the schema fencegate\n"
        assert "warning: the publication reports includes" in result.stderr
        assert "pg_signal_backend" not in result.stderr
        admin.execute("drop function fencegate.revision")
        admin.execute("create function fencegate.revision() returns int language sql as 'select 999999'")
        assert "newer than this script" in command("migrate", url=url).stdout
        assert admin.execute("select fencegate.revision()").fetchone() == (999999,)


@pytest.mark.parametrize("is_built", [False, True], ids=["in the checkout", "built"])
def test_migrate_from_a_checkout_with_crlf_and_without_symlinks(tmp_path: Path, is_built: bool) -> None:
    folder, url = tmp_path / "clients/python", new_database()
    shutil.copytree(ROOT / "clients/python", folder, ignore=shutil.ignore_patterns(".*", "build", "tests"))
    (folder / "fencegate/schema.sql").write_text("../../../sql/schema.sql")
    (tmp_path / "sql").mkdir()
    (tmp_path / "sql/schema.sql").write_bytes((ROOT / "sql/schema.sql").read_bytes().replace(b"\n", b"\r\n"))
    if is_built:
        build = [sys.executable, "setup.py", "--quiet", "build_py", "--build-lib", tmp_path / "built"]
        subprocess.run(build, cwd=folder, check=True)
        shutil.rmtree(tmp_path / "sql")
        folder = tmp_path / "built"
    subprocess.run([sys.executable, "-m", "fencegate", "migrate", url], cwd=folder, check=True)
    assert Client(url).once_for("nightly", 0, list)
    with psycopg.connect(url) as connection:
        assert connection.execute(r"select from pg_proc where prosrc ~ '\r'").rowcount == 0
