"""`share` with asyncio, and what only Python has. clients/behaviour/sharing.txt has the shared rules."""

import asyncio
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import URL, eventually
from support import ROOT, Sql, Steal, make_engine

import fencegate
from fencegate import Client, Lease

pytestmark = pytest.mark.usefixtures("unpaid")
OUTCOMES = "select array_agg(outcome order by number) from fencegate.history where fence = %s"
HELD = "select count(*) from fencegate.fences where held and starts_with(name, %s)"
AGE = "update fencegate.current_token set granted_at = granted_at - interval '20 s' where name = any (%s)"


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, condition)


async def cancel(member: asyncio.Task[None]) -> None:
    member.cancel()
    with pytest.raises(asyncio.CancelledError):
        await member


def test_quotas_add_up_and_only_free_candidates_are_offered(fence: str, sql: Sql) -> None:
    slots = [f"{fence}.slot-{number}" for number in (10, 2, 1)]
    for name in (*slots, f"{fence}.slot-1x", f"{fence}.slot-3.slot-1", f"{fence}:held"):
        sql("select fencegate.acquire(%s, '1 h')", name)
    reserved = f"{fence}:reserved"
    sql("select fencegate.release(%s, fencegate.acquire(%s, once => '1 h'))", reserved, reserved)
    quota = "select quota from fencegate.share(%s, 7)"
    sql(AGE, slots)
    assert [sql(quota, slot) for slot in (*slots, f"{fence}.slot-3")] == [3, 2, 2, None]
    candidates = [f"{fence}:{name}" for name in ("held", "reserved", "a", "a", "b")]
    free = "select free from fencegate.share(%s, 7, %s::int, %s)"
    assert sorted(sql(free, slots[0], 0, candidates)) == [f"{fence}:a", f"{fence}:b"]
    assert [len(sql(free, slots[0], held, candidates)) for held in (2, 3, 4)] == [1, 0, 0]


def join(sql: Sql, group: str, count: int) -> list[str]:
    return [sql("select fence from fencegate.acquire_slot(%s, 9, '1 h')", group) for _ in range(count)]


def test_only_steady_members_count(fence: str, sql: Sql) -> None:
    slots = join(sql, fence, 3)

    def quotas(*sitting_out: str) -> list[int]:
        quota = "select quota from fencegate.share(%s, 12, sits_out => %s)"
        # The first round sets the marks.
        return [sql(quota, slot, slot in sitting_out) for slot in slots * 2][3:]

    assert quotas() == [12, 6, 4]
    sql(AGE, slots)
    assert quotas() == [4, 4, 4]
    assert quotas(slots[0]) == [4, 6, 6]
    assert quotas(*slots) == [4, 4, 4]
    assert quotas() == [4, 4, 4]
    sql("update fencegate.current_token set expires_at = now() + '29 min' where name = %s", slots[1])
    assert quotas() == [6, 4, 6]


def test_next_holder_of_a_slot_does_not_sit_out(fence: str, sql: Sql) -> None:
    first, second = join(sql, fence, 2)
    sql("select fencegate.share(%s, 12, sits_out => true)", second)
    sql("select fencegate.force_release(%s)", second)
    assert join(sql, fence, 1) == [second]
    sql(AGE, [first, second])
    assert sql("select quota from fencegate.share(%s, 12)", first) == 6


def test_fences_beyond_an_even_part_are_taken_slowly(fence: str, sql: Sql) -> None:
    oldest, *_ = join(sql, fence, 4)
    names = [f"{fence}:{number}" for number in range(100)]
    free = "select cardinality(free) from fencegate.share(%s, 100, %s::int, %s)"
    assert [sql(free, oldest, held, names) for held in (0, 25, 99, 100)] == [25, 10, 1, 0]


@pytest.mark.parametrize("is_async", [False, True])
def test_member_sits_out_while_its_names_hang(
    fence: str, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    lists, stop = [[f"{fence}:1"]], threading.Event()

    def has_sat_out() -> bool:
        return f"{fence!r} to others: its names are out of date" in caplog.text

    def names() -> list[str]:
        if lists:
            return lists.pop()
        try:
            eventually(has_sat_out)
        finally:
            stop.set()
        return []

    async def work() -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        member = asyncio.create_task(Client(URL).share(fence, lambda: asyncio.to_thread(names), work, ttl=1))
        await until(stop.is_set)
        await cancel(member)

    if is_async:
        asyncio.run(main())
    else:
        Client(URL).share(fence, names, lambda lease: lease.wait(), ttl=1, stop=stop)
    assert has_sat_out()


def test_idle_work_seldom_wakes(fence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stop, checkers, counts = threading.Event(), list[int](), list[int]()
    lost = Lease.lost
    counted = property(lambda lease: checkers.append(threading.get_ident()) or lost.fget(lease))
    monkeypatch.setattr(Lease, "lost", counted)

    def work(lease: Lease) -> None:
        lease.wait(1)
        counts.append(checkers.count(threading.get_ident()))
        stop.set()
        lease.wait()

    Client(URL).share(fence, [f"{fence}:1"], work, stop=stop)
    assert counts[0] <= 6


def test_async_work_is_cancelled_once_and_can_still_write(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    engine, running = make_engine("asyncpg"), dict[str, tuple[Lease, ...]]()
    fences = {f"{fence}:{number}": number for number in (1, 2)}

    async def names() -> list[str]:
        assert fencegate.held() == ()
        return list(fences)

    async def work(lease: Lease) -> None:
        running[lease.name] = fencegate.held()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)  # The lock looks for a loss four times a second.
            async with engine.begin() as connection:
                await connection.exec_driver_sql(
                    f"update invoice set paid = true where id = {lease.name[-1]}"
                )

    async def main() -> None:
        member = asyncio.create_task(Client(engine).share(fence, names, work, ttl=3600))
        await until(lambda: len(running) == 2)
        del fences[f"{fence}:1"]
        await until(lambda: sql(HELD, f"{fence}:") == 1)
        await cancel(member)
        await engine.dispose()

    asyncio.run(main())
    assert sql("select array_agg(id order by id) from invoice where paid") == [1, 2]
    assert all([lease.name for lease in leases] == [name] for name, leases in running.items())
    assert [sql(OUTCOMES, name) for name in running] == [["released"]] * 2
    assert sql(HELD, fence) == 0
    assert caplog.text == ""


def test_async_work_restarts_after_a_failure_a_return_and_a_loss(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    name, numbers = f"{fence}:1", list[int]()

    async def work(lease: Lease) -> None:
        numbers.append(lease.token.number)
        if len(numbers) <= 2:
            raise ConnectionRefusedError("the tenant's own server")
        if len(numbers) == 4:
            sql("select fencegate.force_release(%s)", name)
            await asyncio.Event().wait()

    async def main() -> None:
        member = asyncio.create_task(Client(URL).share(fence, [name], work, ttl=6))
        await until(lambda: len(numbers) >= 5)
        await cancel(member)

    asyncio.run(main())
    assert [number - numbers[0] for number in numbers[:5]] == [0, 1, 2, 2, 3]
    assert sql(OUTCOMES, name)[:3] == ["failed", "failed", "forced"]
    assert "restarts in 1 s" in caplog.text and "restarts in 2 s" in caplog.text


def test_async_stop_waits_for_one_ttl_after_the_release_of_the_slot(fence: str, sql: Sql) -> None:
    slots_at_the_stop, has_begun = list[int](), threading.Event()

    async def work() -> None:
        has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            slots_at_the_stop.append(sql(HELD, f"{fence}.slot-"))
            await asyncio.Event().wait()

    async def main() -> None:
        member = asyncio.create_task(Client(URL).share(fence, [f"{fence}:1"], work, ttl=3))
        await until(has_begun.is_set)
        await cancel(member)

    asyncio.run(main())
    assert slots_at_the_stop == [0]


def test_work_may_respond_to_its_stop_with_check(
    fence: str, sql: Sql, caplog: pytest.LogCaptureFixture
) -> None:
    name, stop = f"{fence}:1", threading.Event()

    def work(lease: Lease) -> None:
        stop.set()
        lease.wait()
        lease.check()

    Client(URL).share(fence, iter([name]), work, stop=stop)
    assert sql(HELD, fence) == 0
    assert "failed" not in (sql(OUTCOMES, name) or [])
    assert caplog.text == ""


def test_fence_that_another_client_holds_is_acquired_after_its_release(
    fence: str, sql: Sql, steal: Steal
) -> None:
    taken, free, stop = f"{fence}:1", f"{fence}:2", threading.Event()
    owned = set[str]()
    steal(taken)
    with ThreadPoolExecutor() as threads:
        member = threads.submit(
            Client(URL).share, fence, [taken, free], lambda lease: owned.add(lease.name), stop=stop
        )
        try:
            eventually(lambda: owned == {free})
            sql("select fencegate.force_release(%s)", taken)
            eventually(lambda: owned == {taken, free})
        finally:
            stop.set()
        member.result()


def test_mistakes_are_rejected_before_a_slot_is_taken(fence: str, sql: Sql) -> None:
    locks = Client(URL)
    with pytest.raises(TypeError, match="not one string"):
        locks.share(fence, "tenant:1", print)
    with pytest.raises(TypeError, match="must be a string, not 7"):
        locks.share(fence, [7], print)
    with pytest.raises(TypeError, match="share has no option 'wait'"):
        locks.share(fence, [], print, wait=1)
    with pytest.raises(TypeError, match="cancel the task"):
        locks.share(fence, [], asyncio.sleep, stop=threading.Event())
    assert sql("select count(*) from fencegate.fences where starts_with(name, %s)", fence) == 0


def test_example_refuses_the_writes_of_a_stalled_worker(sql: Sql) -> None:
    command = [sys.executable, ROOT / "examples/fleet/run.py"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert ran.stdout.splitlines()[-1] == "The tenants are billed by ada ada bob bob"
    # If the worker has stalled inside a transaction, the takeover terminates its session instead.
    assert re.search("ada: the work for 'example-tenant:.' was interrupted: .*(is stale|lost)", ran.stderr)
    assert sql(HELD, "example-") == 0
