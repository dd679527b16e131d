"""The client on the schema of the first release, and its own `migrate`."""

import gzip
import shutil
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from conftest import eventually
from support import ROOT, Network, Sql, command, make_engine, new_database

import fencegate
from fencegate import Client


@pytest.fixture
def released(sql: Sql) -> str:
    return restore("0.1.1", sql)


def restore(release: str, sql: Sql) -> str:
    from servers import program

    sql("do $$ begin create role app; exception when duplicate_object then end $$")
    url, dump = new_database(), ROOT / f"tests/compatibility/{release}/postgres.sql.gz"
    psql = [program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", "-o/dev/null", url]
    subprocess.run(psql, input=gzip.decompress(dump.read_bytes()), check=True)
    return url


def test_released_calls_work_and_the_others_name_migrate(released: str) -> None:
    engine = make_engine(url=released, autocommit=True)
    locks = Client(engine)
    with pytest.raises(KeyError), locks.lock("new", ttl=3) as lease, engine.connect() as connection:
        connection.exec_driver_sql("create table upgraded (n int)")
        connection.exec_driver_sql("vacuum upgraded")
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)
        lease.check()
        raise KeyError
    assert locks.lock("new", wait=0).acquire(guard=False).release()
    with pytest.raises(fencegate.Error, match="python -m fencegate migrate"):
        locks.once("nightly", 600, list)
    assert "python -m fencegate migrate" in command("history", "nightly", url=released).stderr
    assert "python -m fencegate migrate" in command("status", url=released).stderr
    assert command("migrate", url=released).stdout == "the schema fencegate is up to date\n"
    assert locks.once("nightly", 600, list).ran


def test_once_on_a_schema_whose_end_run_would_misjudge_it(sql: Sql) -> None:
    url = restore("0.1.5", sql)
    with Network(url) as network, psycopg.connect(url) as connection:
        locks = Client(network.url)
        network.loses_answer_to = b"fencegate.release"
        assert locks.once("answer lost", 600, list) and network.loses_answer_to is None
        assert locks.once("open read", 600, lambda lease: lease.enter(connection))
        with pytest.raises(RuntimeError, match="commit"):
            locks.once(
                "open write",
                600,
                lambda lease: lease.enter(connection) or connection.execute("create table new ()"),
            )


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
