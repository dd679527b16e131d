#!/usr/bin/env python3
"""Tests that the CLI, `python -m fencegate` and `npx fencegate` print the same `status` and `history`.

clients/servers.py clients/behaviour/reports.py

The CLI formats the views by itself, because it also reads SQLite and gateways. The others print sql/reports.
"""

import itertools
import os
import re
import shlex
import subprocess
import sys
import unittest
from pathlib import Path
from typing import NamedTuple

from psql import Psql

CLIENTS = Path(__file__).resolve().parent.parent
URL = os.environ["DATABASE_URL"]
CLI = [
    str(Path(os.environ.get("FENCEGATE_TEST_PROGRAM", CLIENTS.parent / "target/debug/fencegate")).resolve())
]
PYTHON = [sys.executable, "-m", "fencegate"]
NODE = ["node", "../dist/program.js"]

# Command lines, each with the other spellings that all three programs accept for it.
SPELLINGS = {
    "status": ["status URL"],
    "status free": ["status free --store URL", "status --database URL free"],
    "history nightly --limit 2": ["history nightly --limit=2 --database URL"],
    "history unknown --expect 90m": [
        f"history unknown --expect '{period}'"
        for period in ("90min", "1hour 30minutes", "1h30m", "5400sec", "5400", "1.5h")
    ],
    "history unknown --expect 14d": ["history unknown --expect 14days", "history unknown --expect 2weeks"],
    "history nightly --expect 12months": ["history nightly --expect 1y"],
}

# A span that changes while the test runs has "2h" in it. `run` drops the minutes and seconds after that.
EVENTS = r"""
    create role reader login;
    grant usage on schema fencegate to reader;
    alter role reader set timezone = 'Asia/Kolkata';

    select fencegate.acquire('billing', '2 h 59 min', E'ünï "code" \x1b[2J');
    select fencegate.acquire('nameless', '2 h 59 min');
    select fencegate.take('external');
    select fencegate.release('free', fencegate.acquire('free'));
    select fencegate.release('reserved', tokens[1])
      from fencegate.acquire_many('{reserved}', '1 min', 'cron', once => '26 h 59 min');

    create table invoice (id int);
    create table "Line Item" (tenant text);
    create table broken (id int);
    select fencegate.protect('invoice', 'billing'), fencegate.protect('broken', 'billing'),
           fencegate.protect('"Line Item"', fence_column => 'tenant', mode => 'report',
                             operations => 'delete, update');
    alter table broken disable trigger user;

    insert into fencegate.rejection (fence, reason, presented, current, late, source, client, relation, count)
    select 'billing', 'stale', n, 12, n * interval '1234.5 ms', 'guard', 'worker', null, n
      from generate_series(1, 12) n
    union all select '', 'missing', null, null, null, 'report', 'psql', 'public.invoice', 1;

    insert into fencegate.ended_lease
           (fence, number, label, granted_at, ended_at, outcome, exit_code, job, taken_over_at)
    select fence, number, label, now() - ago - span, now() - ago, outcome, exit_code, true,
           case outcome when 'expired' then now() end
      from (values ('nightly', 1, 'a', interval '0 s', interval '9 h', 'released', 0),
                   ('nightly', 2, null, '9999 ms', '8 h', 'failed', 3),
                   ('nightly', 3, 'b', '10999 ms', '7 h', 'expired', null),
                   ('nightly', 9, 'c', '25 h 1 s', '6 h', 'forced', null),
                   ('nightly', 10, 'd', '8760 h', '5 h', 'failed', null),
                   ('nightly', 11, 'e', '20000 h', '2 h', 'released', null)
           ) lease (fence, number, label, span, ago, outcome, exit_code);
    select fencegate.release('export.slot-2', fencegate.acquire('export.slot-2'), failed => true);
    select fencegate.release('export', fencegate.acquire('export'), failed => true);
    select fencegate.acquire('export.slot-1', '2 h 59 min', 'exporter');

    insert into fencegate.schedule values ('stopped', now());
    insert into fencegate.scheduled_run select 'stopped', t, t
      from generate_series(now() - interval '100 h', now() - interval '52 h', '24 h') t;
    insert into fencegate.waiter (fence, nonce, expires_at)
    values ('nameless', gen_random_uuid(), 'infinity');
    -- Ages of more than a day are shown in whole hours.
    update fencegate.current_token set granted_at = granted_at - interval '27 h' where holder is not null;
    update fencegate.ended_lease set granted_at = granted_at - interval '27 h' where fence like 'export%'
"""


class Output(NamedTuple):
    status: int
    lines: list[str]
    errors: list[str]


def run(program: list[str], *arguments: str, url: str = URL) -> Output:
    """Returns the output without what has to differ: the CLI's own name, and the seconds that pass."""
    variables = {**os.environ, "DATABASE_URL": url, "PYTHONPATH": str(CLIENTS / "python"), "PYTHONUTF8": "1"}
    ended = subprocess.run(
        [*program, *arguments],
        cwd=CLIENTS / "typescript/test",
        env=variables,
        capture_output=True,
        encoding="utf-8",
        check=False,
    )
    lines, errors = (
        re.sub(r"(?m)(?<=\b2h)( \d+m)?( \d+s)?(?=$| ago)|^fencegate: ", "", text).splitlines()
        for text in (ended.stdout, ended.stderr)
    )
    # The CLI begins `status` with the address of the database.
    return Output(ended.returncode, lines[2:] if program is CLI and "status" in arguments else lines, errors)


class Reports(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls) -> None:
        psql = Psql()
        psql(EVENTS)
        psql.close()

    def same(self, *arguments: str) -> Output:
        expected = run(CLI, *arguments)
        for program in (PYTHON, NODE):
            output = run(program, *arguments)
            self.assertEqual(output.lines, expected.lines, (program, output.errors))
            self.assertEqual((output.status, output.errors), (expected.status, expected.errors), program)
        return expected

    def test_status(self) -> None:
        text = "\n".join(self.same("status").lines)
        for part in (
            "\ufffd[2J",
            "(no label), 1 waiting",
            "1day 3h",
            "overdue",
            "[...??]",
            "(reserved)",
            "1day 2h",
            "NOT PROTECTED",
            "released",
            "report",
        ):
            self.assertIn(part, text)

    def test_history(self) -> None:
        self.assertEqual(len(self.same("history", "nightly").lines), 7)
        self.assertEqual(len(self.same("history", "nightly", "--limit", "2").lines), 3)

    def test_history_of_slots(self) -> None:
        fences = [line.split()[0] for line in self.same("history", "export").lines]
        self.assertEqual(fences, ["FENCE", "export.slot-1", "export", "export.slot-2"])

    def test_expect(self) -> None:
        for fence, period, status in [("nightly", "365d", 0), ("nightly", "90m", 1), ("unknown", "25h", 1)]:
            self.assertEqual(self.same("history", fence, "--expect", period).status, status)

    def test_role_with_only_usage_on_the_schema(self) -> None:
        url = URL.replace("postgres@", "reader@")
        owners = run(CLI, "status").lines
        tables = owners.index("PROTECTED TABLES") + 1
        owners[tables : tables + 4] = ["not shown: only operators may see them"]
        history = ("history", "nightly", "--expect", "90m")
        for program in (CLI, PYTHON, NODE):
            self.assertEqual(run(program, "status", url=url).lines, owners)
            self.assertEqual(run(program, *history, url=url), run(CLI, *history))

    def test_spellings(self) -> None:
        for usual, others in SPELLINGS.items():
            expected = self.same(*shlex.split(usual))
            for other, program in itertools.product(others, (CLI, PYTHON, NODE)):
                arguments = [URL if word == "URL" else word for word in shlex.split(other)]
                output = run(program, *arguments, url="" if URL in arguments else URL)
                self.assertEqual(output, expected, (program, other))

    def test_spellings_of_migrate(self) -> None:
        for program, words in itertools.product((CLI, PYTHON, NODE), ([], ["--store"], ["--database"])):
            output = run(program, "migrate", *words, URL, url="")
            self.assertEqual(output.status, 0, (program, words, output.errors))

    def test_migrate_names_the_statement_that_protects_a_table_again(self) -> None:
        remedy = "select fencegate.protect('public.broken', fence => 'billing', mode => 'enforce');"
        logins = (URL, URL.replace("postgres@", "reader@"))
        for program, url in itertools.product((CLI, PYTHON, NODE), logins):
            output = run(program, "migrate", url=url)
            warnings = [line for line in output.errors if line.endswith(remedy)]
            self.assertEqual((output.status, len(warnings)), (0, 1), (program, url, output.errors))

    def test_status_of_one_fence(self) -> None:
        lines = self.same("status", "free").lines
        self.assertEqual((lines[2].split()[:3], lines[-1]), (["free", "1", "(free)"], "none"))
        self.assertIn("worker", self.same("status", "billing").lines[-1])
        self.assertEqual(self.same("status", "unknown").lines[1], "none")

    def test_limit_of_status(self) -> None:
        for program in (CLI, PYTHON, NODE):
            lines = run(program, "status", "--limit", "1").lines
            self.assertEqual(lines[3], "(oldest time first: . succeeded, ? missing)")
            self.assertEqual(lines[4], "(the first 1)")
            self.assertRegex(lines[9], r"^\(the first 1: .* has all\)")

    def test_database_without_the_reports_has_to_be_migrated(self) -> None:
        psql = Psql()
        self.addCleanup(psql.close)
        psql("create database outdated")
        url = f"{URL.rpartition('/')[0]}/outdated"
        for program, arguments in [(PYTHON, ["status"]), (NODE, ["history", "nightly"])]:
            self.assertRegex(run(program, *arguments, url=url).errors[-1], "fencegate migrate")
        psql(f"\\connect '{url}'\ncreate schema fencegate")
        for program, arguments in [(NODE, ["status"]), (PYTHON, ["history", "nightly"])]:
            self.assertRegex(run(program, *arguments, url=url).errors[-1], "fencegate migrate")


if __name__ == "__main__":
    unittest.main(warnings="ignore")
