"""Locks with psycopg: what is true for every driver."""

import contextvars
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import psycopg
import psycopg2.extras
import pytest
from conftest import eventually

import fencegate
from fencegate import Client, LeaseLost, LockHeld


def test_lock(url, fence, sql):
    locks = Client(url)
    with locks.lock(fence, label="me") as lease:
        assert fencegate.held() == (lease,)
        assert not lease.lost
        assert lease.token.number == sql("select number from fencegate.fences where name = %s", fence)
        assert sql("select label from fencegate.fences where name = %s and held", fence) == "me"
        with psycopg.connect(url) as connection:
            lease.enter(connection)
            connection.execute("update invoice set paid = true where id = 7")
    assert fencegate.held() == ()
    assert lease.lost
    with pytest.raises(LeaseLost), psycopg.connect(url) as connection:
        lease.enter(connection)
    with locks.lock(fence, wait=0):
        pass


def test_label(url, fence, sql):
    "any value, such as a process's number"
    with Client(url).lock(fence, label=7):
        assert sql("select label from fencegate.fences where name = %s", fence) == "7"


def test_held_lock_is_refused_after_the_wait(url, fence):
    locks = Client(url)
    with locks.lock(fence):
        for wait in (0, 0.2):
            with pytest.raises(LockHeld, match=fence), ThreadPoolExecutor() as pool:
                pool.submit(locks.lock(fence, wait=wait).acquire).result()
        with pytest.raises(LockHeld, match="this thread or task already holds"), locks.lock(fence):
            pass


def test_several_locks(url, fence, sql, steal):
    "all or none, and a transaction is guarded by all of them"
    first, second = fence + "{1}", fence + ', "2"'
    with Client(url).lock(second, first, second, ttl=9) as lease:
        deadline = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > deadline)
        with psycopg.connect(url) as connection:
            lease.enter(connection)
            assert sorted(connection.execute("show fencegate.token").fetchone()[0].split()) == sorted(lease.token.split())
        for name in (first, second):
            with pytest.raises(LockHeld), Client(url).lock(fence, name, wait=0):
                pass
        with Client(url).lock(fence, wait=0):
            pass
    with pytest.raises(LeaseLost), Client(url).lock(first, second) as lease, psycopg.connect(url) as connection:
        steal(second)
        lease.enter(connection)
    assert sql("select array_agg(name) from fencegate.fences where held and name = any (%s)", [first, second]) == [second]


def test_several_locks_in_any_order(url, fence):
    names, done = [fence + "1", fence + "2"], []

    def work(order):
        locks = Client(url)
        for _ in range(20):
            with locks.lock(*order):
                done.append(order)

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, (names, names[::-1])))
    assert len(done) == 40


def test_errors_of_the_program_stay(url, fence, steal):
    with pytest.raises(KeyError), Client(url).lock(fence):
        steal(fence)
        raise KeyError
    with pytest.raises(psycopg.errors.UniqueViolation), Client(url).lock(fence + "2") as lease, psycopg.connect(url) as connection:
        lease.enter(connection)
        connection.execute("insert into invoice values (1)")


def test_autocommit_is_refused(url, fence):
    with Client(url).lock(fence) as lease, psycopg.connect(url, autocommit=True) as connection:
        with pytest.raises(RuntimeError, match="autocommit"):
            lease.enter(connection)
        with connection.transaction():
            lease.enter(connection)


def test_release_before_the_commit_is_refused(url, fence):
    with psycopg.connect(url) as connection:
        with pytest.raises(RuntimeError, match="commit before you release"), Client(url).lock(fence) as lease:
            lease.enter(connection)
            connection.execute("update invoice set paid = true where id = 6")
        # The connection lives on, and so does the lock.
        connection.execute("update invoice set paid = true where id = 7")
        connection.commit()
    assert lease.release()
    with Client(url).lock(fence, wait=0):
        pass


def test_forgotten_commit_does_not_keep_the_lock(url, fence):
    with pytest.raises(RuntimeError, match="commit before"), psycopg.connect(url) as connection, Client(url).lock(fence) as lease:
        lease.enter(connection)
        connection.execute("update invoice set paid = true where id = 6")
    with Client(url).lock(fence, wait=10):
        pass


def test_released_twice(url, fence):
    with Client(url).lock(fence) as lease:
        assert lease.release()
        assert lease.release()


def test_writer_of_an_expired_lease_is_disconnected(url, fence, sql):
    with pytest.raises(LeaseLost), Client(url).lock(fence, ttl=0.5) as lease, psycopg.connect(url) as connection:
        lease.enter(connection)
        lease._grant.lose()  # As if the process were paused.
        eventually(lambda: sql("select fencegate.acquire(%s)", fence))
        connection.execute("update invoice set paid = true")


def test_decorator(url, fence):
    seen = []

    @Client(url).lock(fence + ":{customer}")
    def bill(customer, n=1):
        "doc"
        seen.append(fencegate.held()[0].name)
        return n

    assert bill("anna", n=3) == 3
    assert bill(customer="bert") == 1
    assert seen == [fence + ":anna", fence + ":bert"]
    assert bill.__doc__ == "doc"
    with pytest.raises(TypeError, match="no argument 'client'"):
        Client(url).lock("billing:{client}")(lambda customer: None)
    with pytest.raises(TypeError, match="generator"):

        @Client(url).lock(fence)
        def rows():
            yield 1


def test_lock_object_is_for_one_block_at_a_time(url, fence):
    lock = Client(url).lock(fence)
    with lock, pytest.raises(RuntimeError, match="in use"), lock:
        pass
    with lock:
        pass


def test_broken_connections(url, fence, sql):
    locks = Client(url)
    end = "select count(pg_terminate_backend(pid)) from pg_stat_activity where application_name = 'fencegate'"
    with locks.lock(fence, ttl=9) as lease:
        assert sql(end)
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)
        assert sql(end)
    with locks.lock(fence, wait=0):
        pass


def test_waits_while_postgres_restarts(url, fence, sql, restart_postgres):
    # The first holder's connection is broken, and it still finds out that it has lost the lock.
    with pytest.raises(LeaseLost), Client(url).lock(fence, ttl=60), ThreadPoolExecutor() as pool:
        waiter = pool.submit(Client(url).lock(fence).acquire)
        eventually(lambda: sql("select count(*) from fencegate.waiter where fence = %s", fence))
        restart_postgres()
        eventually(lambda: sql("select count(*) from fencegate.waiter where fence = %s", fence))
        sql("select fencegate.force_release(%s)", fence)
        assert waiter.result().release()


def test_unusual_settings_of_the_role(url, fence, sql):
    settings = {"default_transaction_isolation": "serializable", "default_transaction_read_only": "on", "statement_timeout": "100ms"}
    sql("drop role if exists strange")
    sql("create role strange login")
    for name, value in settings.items():
        sql(f"alter role strange set {name} = '{value}'")
    sql("grant usage on schema fencegate to strange")
    locks = Client(url.replace("postgres@", "strange@"))
    with pytest.raises(LeaseLost), locks.lock(fence) as lease:
        lease._renew_after_restart()
        assert not lease.lost
        # The next holder waits for half a second until it ends the session of this one.
        with pytest.raises(psycopg.errors.AdminShutdown), psycopg.connect(url) as connection:
            lease.enter(connection)
            sql("update fencegate.current_token set expires_at = now() where name = %s", fence)
            with ThreadPoolExecutor() as pool:
                assert pool.submit(locks.lock(fence, wait=30).acquire).result().release()


def test_fork(url, fence):
    locks = Client(url)
    with locks.lock(fence, ttl=9) as lease:
        child = os.fork()
        if child == 0:
            try:
                with psycopg.connect(url) as connection:
                    lease.enter(connection)
                    connection.execute("update invoice set paid = true where id = 1")
                with locks.lock(fence + "child", wait=0):
                    pass
                assert lease.release()
                os._exit(0)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)


def test_process_that_was_forked_in_the_block(url, fence):
    "it outlives the block, and can acquire the lock"
    locks = Client(url)
    reading, writing = os.pipe()
    with locks.lock(fence):
        child = os.fork()
        if child == 0:
            try:
                os.read(reading, 1)  # Until the parent has left the block.
                with locks.lock(fence, wait=30) as lease:
                    assert fencegate.held() == (lease,)
                os._exit(0)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
    os.write(writing, b"x")
    assert os.waitpid(child, 0)[1] == 0
    os.close(reading)
    os.close(writing)


def test_sources_of_connections(url, fence):
    locks = Client(lambda: psycopg.connect(url))
    with locks.lock(fence):
        pass
    with locks.lock(fence, wait=0):
        locks.close()
    with Client(url.replace("postgres:", "postgresql+psycopg:")).lock(fence):
        pass
    with pytest.raises(TypeError, match="pass a URL"):
        Client(7)
    with pytest.raises(TypeError, match="a string, not 7"):
        locks.lock(7)
    with pytest.raises(ValueError, match="this address cannot be read") as caught:
        Client("postgres://me:sec%ret@localhost/app")
    assert "sec" not in str(caught.value)
    with pytest.raises(ValueError, match="write postgres://") as caught:
        Client("me:secret@localhost/app")
    assert "secret" not in str(caught.value)


def test_other_kinds_of_rows(url, fence):
    connections = [
        lambda: psycopg.connect(url, row_factory=psycopg.rows.dict_row),
        lambda: psycopg.connect(url, row_factory=psycopg.rows.scalar_row),
        lambda: psycopg.connect(url, cursor_factory=psycopg.RawCursor),
        lambda: psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor),
    ]
    with Client(url).lock(fence):
        for connect in connections:
            with pytest.raises(LockHeld):
                Client(connect).lock(fence, wait=0).acquire()
    for connect in connections:
        with Client(connect).lock(fence, wait=0) as lease, connect() as connection:
            lease.enter(connection)


def test_database_without_encoding(url, sql):
    sql("drop database if exists ascii")
    sql("create database ascii template template0 encoding 'SQL_ASCII' locale 'C'")
    ascii = url.rpartition("/")[0] + "/ascii"
    subprocess.run([sys.executable, "-m", "fencegate", "migrate", ascii], check=True)
    with Client(ascii).lock("ä", ttl=3) as lease:
        first = lease._grant.deadline
        eventually(lambda: lease._grant.deadline > first)
        lease.check()
        with psycopg.connect(ascii) as connection:
            lease.enter(connection)


def test_errors_of_migrate(url, sql):
    sql("drop role if exists guest")
    sql("create role guest login")
    closed = socket.socket()
    closed.bind(("127.0.0.1", 0))  # It does not listen.
    addresses = {
        "localhost/app": "write postgres://",
        url.replace("postgres@", "guest@"): "Run this as the owner of the database",
        url + "_missing": "does not exist",
        f"postgres://127.0.0.1:{closed.getsockname()[1]}/app": "Connection refused",
    }
    for address, error in addresses.items():
        command = [sys.executable, "-m", "fencegate", "migrate", address]
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.returncode == 1
        assert error in result.stderr
        assert "Traceback" not in result.stderr
    closed.close()


def test_missing_functions(url, fence, sql):
    sql("drop database if exists empty")
    sql("create database empty")
    with pytest.raises(fencegate.Error, match="fencegate migrate"), Client(url.removesuffix("postgres") + "empty").lock(fence):
        pass


def test_missing_rights(url, fence, sql):
    sql("drop role if exists stranger")
    sql("create role stranger login")
    with pytest.raises(fencegate.Error, match="grant usage"), Client(url.replace("postgres@", "stranger@")).lock(fence):
        pass


def test_exit_in_another_context(url, fence):
    "FastAPI enters and leaves some dependencies in different threads and contexts"
    lock = Client(url).lock(fence)
    lease = contextvars.copy_context().run(lock.__enter__)
    assert fencegate.held() == ()
    thread = threading.Thread(target=lock.__exit__, args=(None, None, None))
    thread.start()
    thread.join()
    assert lease.lost
    with Client(url).lock(fence, wait=0):
        pass


def test_dropped_lease_ends(url, fence, sql):
    lease = Client(url).lock(fence, ttl=2).acquire()
    assert not lease.lost
    del lease
    eventually(lambda: not sql("select held from fencegate.fences where name = %s", fence))


def test_token_is_not_shown(url, fence, steal, caplog):
    caplog.set_level(logging.DEBUG)
    with pytest.raises(LeaseLost) as caught, Client(url).lock(fence) as lease:
        steal(fence)
        with psycopg.connect(url) as connection:
            lease.enter(connection)
    with_locals = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
    shown = "".join(with_locals.format()) + repr([lease, lease.token]) + caplog.text
    assert f"<Token {lease.token.number}>" in shown
    assert lease.token.partition("-")[2] not in shown


def test_counter_loses_nothing(url, fence, sql):
    "workers read, compute and write. Some are stopped past their ttl, and others go on"
    sql("drop table if exists counter")
    sql("create table counter (n int)")
    sql("insert into counter values (0)")
    program = f"""
import sys, psycopg, fencegate
locks, done = fencegate.Client({url!r}), 0
while done < 8:
    try:
        with locks.lock({fence!r}, ttl=0.5) as lease, psycopg.connect({url!r}) as connection:
            lease.enter(connection)
            (n,) = connection.execute("select n from counter").fetchone()
            connection.commit()                                     # A second transaction, as after a long computation.
            print("read", flush=True)
            sys.stdin.read()
            lease.enter(connection)
            connection.execute("update counter set n = %s", [n + 1])
            connection.commit()
            done += 1                                               # Whatever follows, this one counts.
    except (fencegate.LeaseLost, psycopg.OperationalError) as error:
        print("lost", flush=True)
"""

    def start(stdin):
        command = [sys.executable, "-c", program]
        return subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE, text=True)

    # A later stop may come after the release. This one is between the read and the write.
    first = start(subprocess.PIPE)
    assert first.stdout.readline() == "read\n"
    first.send_signal(signal.SIGSTOP)
    workers = [first, *(start(subprocess.DEVNULL) for _ in range(3))]
    eventually(lambda: sql("select n from counter"))
    first.send_signal(signal.SIGCONT)
    first.stdin.close()
    lost = []

    def stop_sometimes(worker, every):
        for number, line in enumerate(worker.stdout):
            if line == "lost\n":
                lost.append(worker)
            elif number % every == 0:
                worker.send_signal(signal.SIGSTOP)
                time.sleep(1)
                worker.send_signal(signal.SIGCONT)

    with ThreadPoolExecutor() as pool:
        list(pool.map(stop_sometimes, workers, (3, 5, 1000, 1000)))
    assert [worker.wait() for worker in workers] == [0] * 4
    assert sql("select n from counter") == 32
    assert first in lost


def test_wait_true_gets_one_warning(fence: str, url: str, caplog: pytest.LogCaptureFixture) -> None:
    for wait, warnings in [(1, 0), (False, 0), (True, 1), (True, 1)]:
        Client(url).lock(fence, wait=wait)
        assert caplog.text.count("wait=True waits for only one second") == warnings
