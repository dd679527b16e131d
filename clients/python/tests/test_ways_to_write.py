"""The table of ways to write. Each runs without a lock, with a held one, and with a lost one.

The first two runs have to return the same. test_same_behaviour.py compares errors and unusual results.
The table `written` is not protected, so only the client's guard can refuse a write. The rows decide.

With `require_lease`, directly and behind PgBouncer, a way is refused without a lock, and works in a held one.
"""

import asyncio
import contextlib
import contextvars
import io
import os
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import psycopg2.extras
import pytest
import sqlalchemy as sa
from conftest import URL, eventually
from psycopg import sql as compose
from psycopg.adapt import PyFormat
from psycopg.types.json import JsonbDumper
from psycopg2 import extensions
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from support import ROOT, describe, make_engine, make_pooled_engine, python
from test_django import connection as django_connection
from test_django import transaction as django_transaction

from fencegate import Client, LeaseLost, NoLease, unguarded
from fencegate.django import guard_alias

INSERT = "insert into written values (1)"
COPY = "copy written from stdin"
OBJECTS = """
    drop table if exists written, indexed cascade;
    create table written (n int);
    create table indexed (n int);
    create materialized view refreshed as select 1 n with no data;
    create or replace function write_row() returns int language sql
        as 'insert into written values (1) returning n';
    create or replace procedure write_and_commit() language plpgsql
        as $$ begin commit; insert into written values (1); commit; end $$"""
RESET = """
    delete from written; drop table if exists made; drop index if exists made_index;
    refresh materialized view refreshed with no data;
    select lo_unlink(oid) from pg_largeobject_metadata; select lo_from_bytea(7, 'old')"""
CHANGES = """
    select (select count(*) from written) + (to_regclass('made') is not null)::int
           + (to_regclass('made_index') is not null)::int
           + (select relispopulated::int from pg_class where relname = 'refreshed')
           + (array(select lo_get(oid) from pg_largeobject_metadata) <> '{old}')::int"""

STATEMENTS = {
    "insert": INSERT,
    "comment first": f"/* select */ -- select\n{INSERT}",
    "nested comment": f"/* a /* select */ b */ {INSERT}",
    "function": "select write_row()",
    "function in values": "values (write_row())",
    "writing with": f"with w as ({INSERT} returning n) select * from w",
    "select into": "select 1 n into made",
    "create table": "create table made (n int)",
    "explain analyze": "explain (analyze, timing off, summary off) create table made as select 1",
    "refresh": "refresh materialized view refreshed",
    "large object": "select lo_put(7, 0, 'new')",
    "do": f"do $$ begin {INSERT}; end $$",
}
SCRIPTS = {
    "after a query": f"select 1; {INSERT}",
    "after set": f"set local work_mem = '5MB'; {INSERT}",
    "after lock": f"lock table written; {INSERT}",
    "after commit": f"select 1; commit; {INSERT}",
    "after a hidden commit": f"select ';--', $a$ ' $a$, e'\\''; /* ; */ commit; {INSERT}",
    "own transaction": f"begin; {INSERT}; commit",
}
ONLY_IN_AUTOCOMMIT = {
    "procedure that commits": "call write_and_commit()",
    "do that commits": f"do $$ begin commit; {INSERT}; end $$",
    "index concurrently": "create index concurrently made_index on indexed (n)",
}
WRITE_AFTER_A_COMMIT = ["after commit", "after a hidden commit", "procedure that commits", "do that commits"]

# In autocommit, their query runs during the commit.
CURSORS_WITH_HOLD = ["server cursor", "server cursor that writes a large object", "iterator"]
COLUMNS = ["default", "require_lease", "require_lease behind PgBouncer"]

Way = Callable[[Any], object]
AsyncWay = Callable[[Any], Awaitable[object]]


def copy(connection: Any) -> None:
    with connection.cursor().copy(COPY) as rows:
        rows.write_row([1])


def server_cursor(connection: Any) -> None:
    with connection.cursor("named", withhold=True) as cursor:
        cursor.execute("select write_row()")
        cursor.fetchall()


def server_cursor_that_writes_a_large_object(connection: Any) -> None:
    with connection.cursor("named", withhold=True) as cursor:
        cursor.execute(STATEMENTS["large object"])
        cursor.fetchall()


def pipeline(connection: Any) -> None:
    with connection.pipeline() as sending:
        connection.execute("select 1")
        sending.sync()
        connection.execute(INSERT)


def custom_types(connection: Any) -> None:
    """test_custom_types.py has more types, and the other drivers."""
    before = connection.row_factory
    connection.row_factory = psycopg.rows.dict_row
    connection.adapters.register_dumper(list, JsonbDumper)
    try:
        connection.execute("insert into written select jsonb_array_length(%s)", [["a"]])
    finally:
        connection.row_factory = before
        connection.adapters.register_dumper(list, psycopg.adapters.get_dumper(list, PyFormat.AUTO))


def isolation_level(connection: Any) -> None:
    with connection.transaction():
        # Inside another block this one is a savepoint, which cannot change the level.
        connection.execute("set transaction isolation level read committed")
        connection.execute(INSERT)


def transaction_block(connection: Any) -> None:
    with connection.transaction():
        connection.execute(INSERT)


def with_connection(connection: Any) -> None:
    with connection, connection.cursor() as cursor:
        cursor.execute(INSERT)
        cursor.execute(INSERT)
        connection.rollback()
        cursor.execute(INSERT)


class OwnCursor(extensions.cursor):
    def execute(self, sql: str, args: object = None) -> object:
        extensions.cursor.execute(self, sql, args)
        return self.rowcount


class OwnLargeObject(extensions.lobject):
    def own_method(self) -> None:
        self.close()


def opened_before_the_lock(connection: Any) -> Any:
    with unguarded():
        return connection.lobject(7, "w")


PSYCOPG: dict[str, Way] = {
    "connection.execute": lambda c: c.execute(query=INSERT),
    "prepared": lambda c: c.execute(INSERT, prepare=True),
    "bytes": lambda c: c.execute(INSERT.encode()),
    "composed": lambda c: c.execute(compose.SQL("insert into {} values (1)").format(compose.SQL("written"))),
    "client cursor": lambda c: psycopg.ClientCursor(c).execute(INSERT),
    "executemany": lambda c: c.cursor().executemany("insert into written values (%s)", iter([[1]])),
    "stream": lambda c: list(c.cursor().stream("select write_row()")),
    "copy": copy,
    "server cursor": server_cursor,
    "server cursor that writes a large object": server_cursor_that_writes_a_large_object,
    "pipeline": pipeline,
    "transaction block": transaction_block,
    "parameters": lambda c: c.execute("insert into written values (%s)", [1]),
    "isolation level": isolation_level,
    "custom types": custom_types,
}
PSYCOPG2: dict[str, Way] = {
    "dict cursor": lambda c: c.cursor(cursor_factory=psycopg2.extras.RealDictCursor).execute(INSERT),
    "executemany": lambda c: c.cursor().executemany("insert into written values (%s)", iter([[1]])),
    "execute_values": lambda c: psycopg2.extras.execute_values(
        c.cursor(), "insert into written values %s", [[1]]
    ),
    "execute_batch": lambda c: psycopg2.extras.execute_batch(c.cursor(), INSERT, [None]),
    "callproc": lambda c: c.cursor().callproc("write_row"),
    "copy_from": lambda c: c.cursor().copy_from(io.StringIO("1\n"), "written"),
    "copy_expert": lambda c: c.cursor().copy_expert(COPY, io.StringIO("1\n")),
    "server cursor": server_cursor,
    "server cursor that writes a large object": server_cursor_that_writes_a_large_object,
    "with connection": with_connection,
    "plain cursor": lambda c: c.cursor(cursor_factory=extensions.cursor).execute(INSERT),
    "own cursor class": lambda c: c.cursor(cursor_factory=OwnCursor).execute(INSERT),
}
# psycopg2 allows large objects only in a transaction. Cursors made by hand are guarded only by its commit.
ONLY_IN_A_TRANSACTION: dict[str, Way] = {
    "constructed cursor": lambda c: extensions.cursor(c).execute(INSERT),
    "constructed cursor of another class": lambda c: OwnCursor(c).execute(INSERT),
    "new large object": lambda c: c.lobject(),
    "imported large object": lambda c: c.lobject(new_file=__file__),
    "constructed large object": lambda c: extensions.lobject(c),
    "large object of another class": lambda c: c.lobject(0, "w", 0, None, OwnLargeObject).own_method(),
    "write to a large object": lambda c: c.lobject(7, "w").write("new"),
    "write to an open large object": lambda c: opened_before_the_lock(c).write("new"),
    "truncate an open large object": lambda c: opened_before_the_lock(c).truncate(),
    "unlink an open large object": lambda c: opened_before_the_lock(c).unlink(),
}


async def async_copy(connection: Any) -> None:
    async with connection.cursor().copy(COPY) as rows:
        await rows.write_row([1])


async def async_stream(connection: Any) -> None:
    assert [row async for row in connection.cursor().stream("select write_row()")]


async def async_server_cursor(connection: Any) -> None:
    async with connection.cursor("named", withhold=True) as cursor:
        await cursor.execute("select write_row()")
        await cursor.fetchall()


async def asyncpg_prepared(connection: Any) -> None:
    await (await connection.prepare(INSERT)).fetch()


async def asyncpg_cursor(connection: Any) -> None:
    async with connection.transaction():
        assert [row async for row in connection.cursor("select write_row()")]


ASYNC_PSYCOPG: dict[str, AsyncWay] = {
    "executemany": lambda c: c.cursor().executemany("insert into written values (%s)", [[1]]),
    "copy": async_copy,
    "stream": async_stream,
    "server cursor": async_server_cursor,
}
ASYNCPG: dict[str, AsyncWay] = {
    "fetchval": lambda c: c.fetchval("select write_row()"),
    "fetchrow": lambda c: c.fetchrow("select write_row()"),
    "executemany": lambda c: c.executemany("insert into written values ($1)", [[1]]),
    "copy_records_to_table": lambda c: c.copy_records_to_table("written", records=[[1]]),
    "copy_to_table": lambda c: c.copy_to_table("written", source=io.BytesIO(b"1\n")),
    "copy_from_query": lambda c: c.copy_from_query("select write_row()", output=io.BytesIO()),
    "prepared": asyncpg_prepared,
    "cursor": asyncpg_cursor,
}


@pytest.fixture(scope="module")
def objects() -> Iterator[None]:
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute(OBJECTS)
    yield
    with psycopg.connect(URL, autocommit=True) as connection:
        connection.execute("drop materialized view refreshed")


class Judge:
    """Runs each way in each mode, and collects what went wrong."""

    def __init__(self, admin: psycopg.Connection[Any], fence: str) -> None:
        self.admin, self.fence = admin, fence
        self.faults: list[str] = []
        self.requires_lease = False
        # The ways that write without a lease in spite of `require_lease`, as the manual says.
        self.missed: Collection[str] = ()

    def require_lease(self, *, autocommit: bool) -> None:
        self.requires_lease = True
        self.missed = CURSORS_WITH_HOLD if autocommit else ()

    def modes(self, way: str) -> list[str]:
        if self.requires_lease:
            return ["free" if way in self.missed else "refused", "held"]
        return ["free", "held", "lost"]

    def lose(self) -> None:
        self.admin.execute("select fencegate.force_release(%s)", [self.fence])

    @contextlib.contextmanager
    def expecting(self, way: str, mode: str) -> Iterator[None]:
        self.admin.execute(RESET)
        error = None
        try:
            yield
        except Exception as raised:
            error = raised
        (changes,) = self.admin.execute(CHANGES).fetchone()
        refusals = {"lost": (0, LeaseLost), "refused": (0, NoLease)}
        expected_changes, expected_error = refusals.get(mode, (1, type(None)))
        if changes != expected_changes or not isinstance(error, expected_error):
            self.faults.append(f"{way}, {mode}: {changes} changes, {error!r}")

    def run(self, locks: Client, way: str, write: Callable[[], object]) -> None:
        results = []
        for mode in self.modes(way):
            with self.expecting(way, mode), self.block(locks, mode):
                if mode == "lost":
                    self.lose()
                results.append(write())
        self.compare(way, results)

    def block(self, locks: Client, mode: str) -> Any:
        return locks.lock(self.fence, wait=10) if mode in ("held", "lost") else contextlib.nullcontext()

    def compare(self, way: str, results: list[object]) -> None:
        if not self.requires_lease and results[:1] != results[1:2]:
            self.faults.append(f"{way} returns {results[:1]} without a lock, and {results[1:2]} in it")

    async def run_async(self, locks: Client, way: str, write: Callable[[], Awaitable[object]]) -> None:
        results = []
        for mode in self.modes(way):
            with self.expecting(way, mode):
                async with self.block(locks, mode):
                    if mode == "lost":
                        self.lose()
                    results.append(await write())
        self.compare(way, results)


@pytest.fixture
def judge(objects: None, fence: str) -> Iterator[Judge]:
    with psycopg.connect(URL, autocommit=True, options="-c synchronous_commit=off") as admin:
        judge = Judge(admin, fence)
        yield judge
        # A session that has entered a fence must have left it. One that was closed needs a moment to end.
        entered = "select count(*) from pg_locks where locktype = 'advisory'"
        eventually(lambda: admin.execute(entered).fetchone() == (0,), 5)


def engine_and_client(judge: Judge, driver: str, autocommit: bool, column: str) -> tuple[Any, Client]:
    engine = (make_pooled_engine if "PgBouncer" in column else make_engine)(driver, autocommit=autocommit)
    if column != "default":
        judge.require_lease(autocommit=autocommit)
    return engine, Client(engine, require_lease=judge.requires_lease)


def statements(*, autocommit: bool, scripts: bool = True) -> dict[str, str]:
    return STATEMENTS | (SCRIPTS if scripts else {}) | (ONLY_IN_AUTOCOMMIT if autocommit else {})


def guardable(column: str, texts: dict[str, str]) -> dict[str, str]:
    """test_pooled_scripts.py shows that the others are rejected behind a pooler."""
    rejected = WRITE_AFTER_A_COMMIT if "PgBouncer" in column else ()
    return {name: text for name, text in texts.items() if name not in rejected}


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("column", COLUMNS)
def test_sqlalchemy(judge: Judge, driver: str, autocommit: bool, column: str) -> None:
    engine, locks = engine_and_client(judge, driver, autocommit, column)

    def by_engine(text: str) -> object:
        with engine.begin() as connection:
            return describe(connection.exec_driver_sql(text))

    def by_driver(way: Way) -> object:
        with contextlib.closing(engine.raw_connection()) as connection:
            result = describe(way(connection.driver_connection))
            connection.commit()
            return result

    def by_session() -> None:
        with Session(engine) as session, session.begin():
            session.execute(sa.text(INSERT))

    for name, text in guardable(column, statements(autocommit=autocommit)).items():
        judge.run(locks, name, lambda: by_engine(text))  # noqa: B023
    ways = PSYCOPG if driver == "psycopg" else PSYCOPG2 | ({} if autocommit else ONLY_IN_A_TRANSACTION)
    for name, way in ways.items():
        judge.run(locks, name, lambda: by_driver(way))  # noqa: B023
    judge.run(locks, "session", by_session)
    engine.dispose()
    assert judge.faults == []


@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
@pytest.mark.parametrize("column", COLUMNS)
def test_sqlalchemy_async(judge: Judge, driver: str, autocommit: bool, column: str) -> None:
    engine, locks = engine_and_client(judge, driver, autocommit, column)

    async def by_engine(text: str) -> object:
        async with engine.begin() as connection:
            return describe(await connection.exec_driver_sql(text))

    async def by_driver(way: AsyncWay) -> object:
        async with engine.begin() as connection:
            await connection.exec_driver_sql("set application_name = 'test'")  # It begins the transaction.
            return describe(await way((await connection.get_raw_connection()).driver_connection))

    async def main() -> None:
        # SQLAlchemy prepares each statement for asyncpg, and that takes no scripts.
        texts = statements(autocommit=autocommit, scripts=driver != "asyncpg")
        for name, text in guardable(column, texts).items():
            await judge.run_async(locks, name, lambda: by_engine(text))  # noqa: B023
        scripts = {
            name: lambda c, text=text: c.execute(text) for name, text in guardable(column, SCRIPTS).items()
        }
        for name, way in (ASYNCPG | scripts if driver == "asyncpg" else ASYNC_PSYCOPG).items():
            await judge.run_async(locks, name, lambda: by_driver(way))  # noqa: B023
        await engine.dispose()

    asyncio.run(main())
    assert judge.faults == []


@pytest.mark.parametrize("autocommit", [False, True], ids=["atomic", "autocommit"])
@pytest.mark.parametrize("column", COLUMNS[:2])
def test_django(judge: Judge, autocommit: bool, column: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard_alias("default"), "requires_lease", False)  # The option must end with the test.
    if column != "default":
        judge.require_lease(autocommit=autocommit)
    locks = Client(django_connection, require_lease=judge.requires_lease)
    django_connection.close()  # An earlier test may have restarted Postgres.

    def write(way: Way) -> object:
        with contextlib.nullcontext() if autocommit else django_transaction.atomic():
            return describe(way(django_connection))

    ways: dict[str, Way] = {
        name: lambda c, text=text: c.cursor().execute(text)
        for name, text in statements(autocommit=autocommit).items()
    }
    ways |= {name: lambda c, way=way: way(c.connection) for name, way in PSYCOPG.items()}
    ways |= {
        "Django's copy": copy,
        "callproc": lambda c: c.cursor().callproc("write_row"),
        "iterator": lambda c: next(fetch(c.chunked_cursor())),
    }

    def fetch(cursor: Any) -> Iterator[object]:
        with cursor:
            cursor.execute("select write_row()")
            rows = cursor.fetchall()
        yield rows

    for name, way in ways.items():
        judge.run(locks, name, lambda: write(way))  # noqa: B023
    assert judge.faults == []


def test_cursor_of_psycopg_that_is_older_than_the_client(judge: Judge) -> None:
    engine = make_engine("psycopg")
    with contextlib.closing(engine.raw_connection()) as connection:
        cursor = connection.cursor()
        judge.run(Client(engine), "cursor", lambda: (cursor.execute(INSERT), connection.commit()))
    assert judge.faults == []


def test_driver_connection_of_django_in_an_older_thread(judge: Judge) -> None:
    program = f"""
import concurrent.futures, django.conf, django.db, fencegate, psycopg
options = psycopg.conninfo.conninfo_to_dict({URL!r})
database = dict(ENGINE="django.db.backends.postgresql", NAME=options.pop("dbname"), OPTIONS=options)
django.conf.settings.configure(DATABASES=dict(default=database))
connection, thread = django.db.connection, concurrent.futures.ThreadPoolExecutor(1)
thread.submit(lambda: connection.ensure_connection()).result()
with fencegate.Client(connection).lock({judge.fence!r}) as lease:
    lease.release()
    write = lease.wrap(lambda: connection.connection.cursor().execute({INSERT!r}))
    print(type(thread.submit(write).exception()).__name__)
"""
    judge.admin.execute(RESET)
    assert python(program).communicate()[0] == "LeaseLost\n"
    assert judge.admin.execute(CHANGES).fetchone() == (0,)


def test_idle_connection_of_psycopg2_that_is_older_than_the_client(judge: Judge) -> None:
    engine = make_engine("psycopg2", autocommit=True)
    engine.connect().close()
    locks = Client(engine)

    def write(way: Way) -> None:
        with contextlib.closing(engine.raw_connection()) as connection:
            way(connection.driver_connection)

    judge.run(locks, "dict cursor", lambda: write(PSYCOPG2["dict cursor"]))
    assert judge.faults == []


@pytest.mark.parametrize("factory", [None, psycopg2.extras.DictConnection], ids=["plain", "subclass"])
def test_connection_of_psycopg2_from_a_function(judge: Judge, factory: Any, caplog: Any) -> None:
    """A plain one is guarded by `cursor()` and by SQLAlchemy's commit."""
    engine = sa.create_engine(
        "postgresql+psycopg2://", creator=lambda: psycopg2.connect(URL, connection_factory=factory)
    )
    locks = Client(engine)

    def write(way: Way) -> None:
        with engine.begin() as connection:
            way(connection.connection.driver_connection)

    for name, way in (PSYCOPG2 | ONLY_IN_A_TRANSACTION).items():
        judge.run(locks, name, lambda: write(way))  # noqa: B023
    engine.dispose()
    assert judge.faults == []
    assert caplog.text.count("may write unguarded") == (factory is None)


@pytest.mark.parametrize("is_older", [False, True], ids=["new", "older than the client"])
def test_django_with_psycopg2(judge: Judge, is_older: bool) -> None:
    program = f"""
import contextlib, logging, sys
sys.modules["psycopg"] = None  # Django prefers it.
logging.disable()
import django.conf, fencegate, psycopg2.extras
from django.db import connection, transaction
options = psycopg2.extensions.parse_dsn({URL!r})
database = dict(ENGINE="django.db.backends.postgresql", NAME=options.pop("dbname"), OPTIONS=options)
django.conf.settings.configure(DATABASES=dict(default=database))
if {is_older}:
    connection.ensure_connection()
locks = fencegate.Client(connection)
connection.ensure_connection()
dicts = lambda: connection.connection.cursor(cursor_factory=psycopg2.extras.DictCursor).execute({INSERT!r})
ways = [
    lambda: connection.cursor().execute({INSERT!r}),
    lambda: connection.chunked_cursor().execute("select lo_put(7, 0, 'new')"),
    transaction.atomic(dicts),
    transaction.atomic(lambda: connection.connection.lobject(7, "w").write("new")),
    *([] if {is_older} else [dicts]),
]
for way in ways:
    with locks.lock({judge.fence!r}) as lease, contextlib.suppress(fencegate.LeaseLost):
        lease.release()
        way()
        print("not refused")
print(connection.get_autocommit(), connection.connection.info.transaction_status)
"""
    judge.admin.execute(RESET)
    output = python(program).communicate()[0]
    assert (judge.admin.execute(CHANGES).fetchone(), output) == ((0,), "True 0\n")


def failed_commit(connection: Any) -> None:
    cursor = connection.cursor()
    cursor.execute("create temp table once (n int unique deferrable initially deferred)")
    cursor.execute("insert into once values (1), (1)")
    with contextlib.suppress(connection.IntegrityError):
        connection.commit()


def two_phases(connection: Any) -> None:
    connection.commit()
    connection.tpc_begin("test")


# Each one gives the token's lock up, in a transaction that has entered the fence.
ENDINGS: dict[str, Way] = {
    "commit": lambda c: c.commit(),
    "rollback": lambda c: c.rollback(),
    "failed commit": failed_commit,
    "commit in SQL": lambda c: c.cursor().execute("commit"),
    "rollback in SQL": lambda c: c.cursor().execute("rollback"),
    "commit and chain": lambda c: c.cursor().execute("commit and chain"),
    "commit, then begin": lambda c: c.cursor().execute("select 1; commit; begin"),
    "rollback to a savepoint": lambda c: c.cursor().execute("rollback to first"),
    "two-phase transaction": two_phases,
}


@pytest.mark.parametrize("url", [URL, os.environ["PGBOUNCER_URL"]], ids=["direct", "PgBouncer"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_write_after_the_end_of_a_guarded_transaction(judge: Judge, driver: str, url: str) -> None:
    engine = make_engine(driver, url=url)
    locks = Client(engine)
    for name, end in ENDINGS.items():
        for mode in ("held", "lost"):
            with judge.expecting(name, mode), locks.lock(judge.fence):
                connection = engine.raw_connection()
                try:
                    if driver == "psycopg":
                        connection.driver_connection.prepare_threshold = None
                    connection.cursor().execute("savepoint first")
                    connection.cursor().execute("select 1")
                    end(connection.driver_connection)
                    if mode == "lost" and name != "commit, then begin":
                        judge.lose()
                    elif mode == "lost":  # That transaction has entered again, and is disconnected.
                        connection.cursor().execute("rollback and chain")
                        judge.lose()
                    connection.cursor().execute(INSERT)
                    connection.tpc_commit() if end is two_phases else connection.commit()
                finally:
                    connection.invalidate()
    assert judge.faults == []


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_write_that_waits_for_a_busy_pool(judge: Judge, driver: str) -> None:
    engine = make_engine(driver)
    locks = Client(engine)

    def occupy(is_busy: threading.Event) -> None:
        with engine.begin() as connection:
            is_busy.set()
            connection.exec_driver_sql("select pg_sleep(0.1)")

    def write(text: str) -> None:
        with ThreadPoolExecutor() as threads:
            other = threads.submit(occupy, is_busy := threading.Event())
            is_busy.wait()
            try:
                with engine.begin() as connection:
                    connection.exec_driver_sql(text)
            finally:
                other.result()  # It holds no lock, and is never refused.

    for name in ("insert", "function"):
        judge.run(locks, name, lambda: write(STATEMENTS[name]))  # noqa: B023
    assert judge.faults == []


@pytest.mark.parametrize("driver", ["psycopg_async", "asyncpg"])
def test_task_that_waits_for_a_busy_pool(judge: Judge, driver: str) -> None:
    engine = make_engine(driver)
    locks = Client(engine)

    async def execute(text: str) -> None:
        async with engine.begin() as connection:
            await connection.exec_driver_sql(text)

    async def write() -> None:
        other = contextvars.Context().run(asyncio.create_task, execute("select pg_sleep(0.1)"))
        await asyncio.sleep(0)
        try:
            await execute(INSERT)
        finally:
            await other

    async def main() -> None:
        await judge.run_async(locks, "insert", write)
        await engine.dispose()

    asyncio.run(main())
    assert judge.faults == []


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(
    "text",
    [
        f"do $$ begin commit; perform pg_sleep(20); {INSERT}; end $$",
        f"select 1; commit; select pg_sleep(20); {INSERT}",
    ],
    ids=["procedure", "script"],
)
def test_takeover_ends_a_statement_that_spans_transactions(judge: Judge, driver: str, text: str) -> None:
    engine = make_engine(driver, autocommit=True)
    sleeping = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"

    def take_over() -> None:
        eventually(lambda: judge.admin.execute(sleeping).fetchone() == (1,))
        judge.lose()

    start = time.monotonic()
    with judge.expecting("takeover", "lost"), ThreadPoolExecutor() as threads:
        threads.submit(take_over)
        with Client(engine).lock(judge.fence), engine.connect() as connection:
            connection.exec_driver_sql(text)
    assert judge.faults == []
    assert time.monotonic() < start + 20


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_behind_a_pooler(judge: Judge, driver: str, caplog: pytest.LogCaptureFixture) -> None:
    """A session cannot be guarded there. test_pooled_scripts.py has the statements that commit."""
    engine = make_engine(driver, autocommit=True, url=os.environ["PGBOUNCER_URL"])
    locks = Client(engine)

    def write(text: str) -> None:
        with engine.connect() as connection:
            if driver == "psycopg":
                connection.connection.driver_connection.prepare_threshold = None
            connection.exec_driver_sql(text)

    for name in ("insert", "function", "do"):
        judge.run(locks, name, lambda: write(STATEMENTS[name]))  # noqa: B023
    assert "is checked only at the start" not in caplog.text
    judge.run(locks, "index concurrently", lambda: write(ONLY_IN_AUTOCOMMIT["index concurrently"]))
    assert judge.faults == []
    assert caplog.text.count("is checked only at the start") == 1


@pytest.mark.parametrize("cache", [100, 0], ids=["cache", "no cache"])
@pytest.mark.parametrize("autocommit", [False, True], ids=["transaction", "autocommit"])
def test_asyncpg_behind_a_pooler(judge: Judge, autocommit: bool, cache: int) -> None:
    """With the settings that SQLAlchemy and asyncpg recommend for PgBouncer."""
    engine = create_async_engine(
        os.environ["PGBOUNCER_URL"].replace("postgres:", "postgresql+asyncpg:"),
        connect_args={
            "prepared_statement_name_func": lambda: f"test_{uuid.uuid4().hex}",
            "prepared_statement_cache_size": 0,
            "statement_cache_size": cache,
        },
    )

    async def write() -> None:
        async with engine.begin() as connection:
            if autocommit:  # SQLAlchemy has not yet begun its transaction.
                await (await connection.get_raw_connection()).driver_connection.execute(INSERT)
            else:
                await connection.exec_driver_sql(INSERT)

    async def main() -> None:
        for _ in range(3):
            await judge.run_async(Client(engine), "insert", write)
        await engine.dispose()

    asyncio.run(main())
    assert judge.faults == []


# For each case that all clients share, the way or the test that covers it.
SHARED_CASES = {
    "statement": "insert",
    "parameters": "parameters",
    "prepared": "prepared",
    "after-comment": "nested comment",
    "function": "function",
    "writing-with": "writing with",
    "select-into": "select into",
    "explain-analyze": "explain analyze",
    "refresh": "refresh",
    "large-object": "large object",
    "do-block": "do",
    "batch": "executemany",
    "copy-in": "copy",
    "copy-out": "copy_from_query",
    "streamed-rows": "stream",
    "script": "after a query",
    "script-with-transaction": "own transaction",
    "script-after-commit": "after commit",
    "procedure-that-commits": "procedure that commits",
    "do-block-that-commits": "do that commits",
    "concurrent-index": "index concurrently",
    "transaction": "transaction block",
    "isolation-level": "isolation level",
    "after-commit-as-text": "commit in SQL",
    "after-rollback-as-text": "rollback in SQL",
    "after-chain": "commit and chain",
    "after-failed-commit": "failed commit",
    "after-savepoint": "rollback to a savepoint",
    "busy-pool": test_write_that_waits_for_a_busy_pool,
    "custom-types": "custom types",
}


def test_table_covers_the_cases_of_all_clients() -> None:
    lines = (ROOT / "clients/behaviour/ways.txt").read_text().splitlines()
    assert SHARED_CASES.keys() == {line.split()[0] for line in lines if line and not line.startswith("#")}
    ways = {*statements(autocommit=True), *PSYCOPG, *ASYNCPG, *ENDINGS}
    assert [way for way in SHARED_CASES.values() if not (way in ways or callable(way))] == []
