#!/usr/bin/env python3
"""Tests clients of fencegate: whether they do what situations.txt and the tables beside it say.

    clients/servers.py clients/behaviour/run.py                      # Rust, Python, TypeScript, CLI, HTTP
    clients/servers.py clients/behaviour/run.py --only lead python   # some situations, one client
    clients/servers.py clients/behaviour/run.py ruby my_adapter.rb   # your client, through an adapter
    clients/servers.py --locks etcd clients/behaviour/run.py python  # through two gateways

The adapter is started as process A, B and so on. It reads commands from its standard input, one in each line,
and answers each with one line. At the end of its input it exits in order, without calling `release`. The
database is at DATABASE_URL, Redis at REDIS_URL. If GATEWAY_URL is set, it locks through that gateway, with
GATEWAY_API_KEY and GATEWAY_CA if they are set. If the size of the client's pool is a setting, the adapter
takes it from POOL_SIZE, if that is set. Times are in milliseconds.

    lock TTL WAIT FENCE...   acquires all of these locks: `held` or `LockHeld`. Options may follow:
                             label=TEXT, limit=N, max_hold=TIME, and deadline=TIME for the caller's own time
                             limit, such as that of a context. SIGUSR2 cancels it: `interrupted`
    nest TTL WAIT FENCE      as `lock`, but inside the block of the held lock
    crowd FENCE...           starts a thread or task for each lock, which waits for it, and then releases it:
                             `started`
    gather                   waits for those threads or tasks: `released`, or the error of one of them
    holder FENCE             answers `none`, or the holder's label, number, lock service, time of the grant in
                             seconds since 1970, and time until the expiry or `never`
    why                      answers with the message of the last error, or with the reason of the last skip:
                             `done`, `superseded`, `running` or `failed`
    take TTL WAIT FENCE      acquires a lock in Redis, then takes the fence with it: `held`. With the option
                             renew=hangs, the function that renews the lock in Redis never gets a response.
                             With renew=succeeds, the adapter may do without Redis. With script=N, the
                             function only returns N, as Redis' usual script does: 1 if the lock is held, and
                             0 if it is lost. The adapter converts N only if the function's type requires it
    signal                   tells what the lease signals to the work, without a request: `held` or `lost`
    token                    answers with the value of the header Fencing-Token
    adopt FENCE TOKEN...     writes under that value from now on: `adopted`
    write VALUE              in a transaction that is guarded by all held locks: `written` or `LeaseLost`
                             update behaviour set value = VALUE where fence = any (FENCES)
    begin [VALUE]            begins a transaction in the block of the held lock, through the guard, and leaves
                             it open: `begun`. It writes the value as above. Without one, it reads the table
    commit                   commits that transaction: `committed`
    guarded MODE SQL         runs SQL under the held lock: `done` or `LeaseLost`. ` | ` separates the calls of
                             the driver. The guarded connection leads to GUARDED_URL, or else to DATABASE_URL,
                             and is kept for the next command. The mode is
                               autocommit:  without a transaction
                               transaction: in a transaction that the driver begins, and commits or rolls back
                               enter:       the same on a connection without a guard, after `enter`
    release [failed]         releases all locks: `released` or `LeaseLost`
    once PERIOD FENCE VALUE  runs `write VALUE` at most once in the period: `ran` or `skipped`.
                             With the value `fail` the work ends with an error: `failed`
    once_for TTL TIME FENCE VALUE ENDING
                             runs a job for the scheduled time, which it passes on as text: `ran`, `skipped`
                             or `failed`. max_hold=TIME, wait=TIME, backfill=true and exactly_once=true may
                             follow. SIGUSR2 cancels the call, and with cancelled=true it is cancelled before
                             it begins: `interrupted`. With via=once, the same work runs through `once` with a
                             period of an hour. With via=lead it runs through `lead`, and a second term only
                             returns: `again`. With via=lock it runs in the block of an ordinary lock, as
                             in the manual's first example. The work does `write -VALUE`, and then
                               return: does `write VALUE`, and returns
                               fail:   ends with an error
                               exit:   ends the process with the status 0
                               wait:   waits until it is told to stop, and returns without an error
                               forget: does `begin VALUE`, and returns
                               forget-hold: does `begin VALUE`, answers `written`, and returns as `hold` does
                               forget-abort: as `forget`, after it has ignored the error of `select 1/0` there
                               forget-fail, forget-abort-fail: as those endings, but then ends with an error
                               linger: does `write VALUE`, answers `written`, and returns a second later
                               hold:   the same, but returns once the file GO_FILE exists
                               hold-fail: as `hold`, but then ends with an error
                               read:   does `write VALUE` and `begin`, and returns
                               read-hold, read-abort: the same, and goes on as those endings of `forget`
                               read-repeatable: as `read`, at repeatable read
                               retry:  as `forget-hold`, but then ignores the error of `select 1` there, rolls
                                       back, and does `write VALUE`
                               retry-fail: the same, but then ends with an error
                               nest:   calls once_for for the same fence and time, and lets its error pass
                               swallow: repeats `write -VALUE` until it is refused, and ignores that error. It
                                       returns if the lease says that it is lost, and otherwise fails
                               complete: commits `write VALUE` and `complete` together, and returns
                               complete-fail, complete-wait, complete-hold: the same, and then that ending
                               complete-twice: the same, and again with -VALUE, whose error it lets pass
                               complete-retry: as complete-twice, but ignores the error
                               complete-exit: commits that transaction, and dies without a release
                               complete-rollback: rolls that transaction back, and ends with an error
                               complete-forget: rolls that transaction back, and returns
                               complete-again: rolls that transaction back, and goes on as `complete`
    lead TTL FENCE [WORK]    campaigns in the background: `started`. The work waits for the loss of the lease,
                             or it
                               writes: does `write 1` every 100 ms, and ends with the first error
                               fails:  ends with the error of a refused connection, which it has made itself
                               wraps:  as `writes`, but ends with an error of its own, which hides the cause
                               returns: returns once the file GO_FILE exists
    resign                   shuts `lead` down as the manual does, and waits for that: `ended`.
                             The work lets the language's error for a cancellation pass
    work                     tells whether that work is `running` or has `stopped`, or `lead` has `ended`

Only a client with `share` needs the following commands, which sharing.txt uses.

    names FENCE...           sets what the function of `share` returns: `set`. After `names fail`, it fails
    share TTL GROUP WORK     calls `share` in the background, with that function: `started`. A step of the
                             work adds 1 to the value of its fence, under its lease. The work
                               waits:   waits until it is told to stop, does one step, and returns
                               fails:   as `waits`, but fails at once for the first of the names
                               returns: does one step, and returns
                               deaf:    does a step every 100 ms, and ends only with its first error
    owned                    tells how many calls of that work are running, or that `share` has `ended`, or
                             has `failed`
    unshare                  asks `share` to stop, and does not wait for that: `stopping`

After any other error the answer is `error` and its message. The test then repeats a `write`, as a program
would.
"""

import argparse
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from process import Failure
from psql import Psql, application_url
from situation import Situation

FOLDER = Path(__file__).resolve().parent
ADAPTERS = {
    "rust": [str(FOLDER.parent.parent / "target/debug/examples/behaviour")],
    "python": [sys.executable, str(FOLDER / "adapter.py")],
    # With this variable, Node.js takes a tenth of a second longer to start.
    "typescript": ["env", "-u", "NODE_EXTRA_CA_CERTS", "node", str(FOLDER / "adapter.mjs")],
}
# With those that tests/run/java and tests/run/go build.
CLIENTS = {
    **ADAPTERS,
    "java": ["java", f"@{FOLDER.parent}/java/target/adapter"],
    "go": [str(FOLDER.parent.parent / "target/go/adapter")],
}
# These run only the situations of outcomes.txt.
JOB_ADAPTERS = {name: [sys.executable, str(FOLDER / "job_adapter.py"), name] for name in ("cli", "http")}
OUTCOMES = FOLDER / "outcomes.txt"
SHARING = FOLDER / "sharing.txt"
# The clients that have `share`.
SHARING_CLIENTS = [
    "python",
    "rust",
    "typescript",
]
TABLES = [OUTCOMES, FOLDER / "situations.txt", FOLDER / "guards.txt"]
if "GATEWAY_URL" not in os.environ:  # Otherwise the client's own connections carry no acquisitions.
    TABLES.insert(0, FOLDER / "connections.txt")
# Situations mostly wait.
SIDE_BY_SIDE = 6
# Begins a line that names the clients to which a situation does not apply, and the reason.
EXCEPTION = "except "
# Begins a line that names the calls for which a situation is repeated, each in place of `once_for`.
OTHER_CALLS = "also for "
# Ends the title of a situation in which the client only waits for a timeout.
IDLE = "(idle)"
DISTURBING_STEPS = ("operator restarts Postgres", "operator requires a standby", "answer lost in a restart")


class Test(NamedTuple):
    client: str
    adapter: list[str]
    title: str
    steps: list[str]
    via: str | None

    def disturbs_others(self) -> bool:
        return any(text in step for step in self.steps for text in DISTURBING_STEPS)

    def run(self) -> bool:
        with closing(Situation(self.client, self.adapter, self.via)) as situation:
            for step in self.steps:
                try:
                    situation.check(step)
                except (Failure, OSError) as failure:
                    self.report(f"FAILED  {self.title}\n    {step}\n    {failure}{situation.errors()}")
                    return False
        self.report(f"passed  {self.title}")
        return True

    def report(self, result: str) -> None:
        print(f"{self.client}: {result}\n", end="", flush=True)


def situations(table: Path) -> list[list[str]]:
    """The title and the steps of each situation."""
    paragraphs = [
        [line.strip() for line in paragraph.splitlines() if not line.lstrip().startswith("#")]
        for paragraph in table.read_text().split("\n\n")
    ]
    return [lines for lines in paragraphs if lines]


def tables_of(client: str, chosen: Path | None) -> list[Path]:
    if client in JOB_ADAPTERS:
        return [OUTCOMES]
    if chosen:
        return [chosen]
    return [*TABLES, SHARING] if client in SHARING_CLIENTS else TABLES


def applies_to(client: str, steps: list[str]) -> bool:
    lists = [step.removeprefix(EXCEPTION).partition(":")[0] for step in steps if step.startswith(EXCEPTION)]
    excepted = {name for names in lists for name in names.split(", ")}
    return client not in excepted and not ("GATEWAY_URL" in os.environ and "gateway" in excepted)


def tests_of(client: str, adapter: list[str], title: str, lines: list[str]) -> list[Test]:
    steps = [line for line in lines if not line.startswith((EXCEPTION, OTHER_CALLS))]
    tests = [Test(client, adapter, title, steps, None)]
    for line in lines:
        if line.startswith(OTHER_CALLS) and client not in JOB_ADAPTERS:
            calls = line.removeprefix(OTHER_CALLS).split(", ")
            tests += [Test(client, adapter, f"via {call}, {title}", steps, call) for call in calls]
    return tests


def start_rows_gateway(stack: ExitStack) -> None:
    """Starts a gateway that serves the test's table."""
    sys.path.insert(0, str(FOLDER.parent))
    from servers import Servers

    database, table = os.environ["DATABASE_URL"], "--table=behaviour:fence-column=fence"
    os.environ.update(
        stack.enter_context(Servers()).gateway("ROWS_GATEWAY_URL", database, database, False, table)
    )


def run_side_by_side(tests: list[Test]) -> list[bool]:
    """The idle situations have threads of their own, and take no turn from the others."""
    with ThreadPoolExecutor(SIDE_BY_SIDE) as busy, ThreadPoolExecutor(2 * len(CLIENTS)) as idle:
        runs = [(idle if test.title.endswith(IDLE) else busy).submit(test.run) for test in tests]
    return [run.result() for run in runs]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--table", type=Path, help="another table")
    parser.add_argument("--only", default="", metavar="TEXT", help="the situations with this in their title")
    parser.add_argument("clients", nargs=argparse.REMAINDER, help="their names, or the command of an adapter")
    options = parser.parse_args()
    if "DATABASE_URL" not in os.environ:
        sys.exit(parser.format_help())
    names, known = options.clients or [*JOB_ADAPTERS, *ADAPTERS], CLIENTS | JOB_ADAPTERS
    adapters = {name: known[name] for name in names} if set(names) <= set(known) else {names[0]: names}
    tests = [
        test
        for client, adapter in adapters.items()
        for table in tables_of(client, options.table)
        for title, *steps in situations(table)
        for test in tests_of(client, adapter, title, steps)
        if options.only in test.title and applies_to(client, steps)
    ]
    if not tests:
        sys.exit(f"no situation has `{options.only}` in its title")
    with closing(Psql(application_url())) as sql:
        sql("create table if not exists behaviour (fence text primary key, value int not null)")
        sql("select fencegate.protect('behaviour', fence_column => 'fence', operations => 'update, delete')")
    with ExitStack() as servers:
        if "http" in adapters:
            start_rows_gateway(servers)
        results = run_side_by_side([test for test in tests if not test.disturbs_others()])
        results += [test.run() for test in tests if test.disturbs_others()]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
