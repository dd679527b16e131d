"""Prepares a database for locks, and shows them, without the program `fencegate`."""

from __future__ import annotations

import argparse
import datetime
import os
import re
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from ._connection.connection import connect_to
from ._lease.errors import sqlstate

# The units that the CLI `fencegate` reads, by their seconds.
_SPELLINGS = {
    0.001: "ms msec millis",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w wk wks week weeks",
    2_630_016: "month months",
    31_557_600: "y yr yrs year years",
}
_UNITS = {unit: seconds for seconds, units in _SPELLINGS.items() for unit in units.split()}
# Control characters, line separators, and marks that change the direction of text.
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
_REMEDIES = {
    "migrate": "Run this as the owner of the database. Other roles need only usage on the schema fencegate.",
    "grant": "Run `grant usage on schema fencegate to ROLE`.",
    "upgrade": "The database lacks fencegate's schema, or has an old one: run `python -m fencegate migrate`.",
}


def migrate(connection: Any) -> None:
    """Installs or upgrades the schema. The script takes its own lock, and never downgrades."""
    script = read_schema()
    ((existed,),) = query(connection, "select to_regnamespace('fencegate') is not null")
    begin = "begin isolation level read committed, read write;"
    said = messages(connection, f"{begin} set local client_min_messages = notice; {script}\n; commit")
    # The script renews only the protections whose tables it can lock at once. The procedure waits for them.
    said = [(level, text) for level, text in said if "renew_protections" not in text]
    unchanged = [text for level, text in said if level == "NOTICE"]
    if not unchanged and query(connection, "select to_regproc('fencegate.renew_protections')::text")[0][0]:
        said += messages(connection, "call fencegate.renew_protections()")
    for level, text in said:
        if level == "WARNING":
            print(f"warning: {text}", file=sys.stderr)
    print(*unchanged or ["the schema fencegate is up to date" if existed else "created the schema fencegate"])


def read_schema() -> str:
    """Reads in text mode, which turns CRLF into LF. In a checkout, the file is a link to sql/schema.sql."""
    folder = Path(__file__).parent
    script = (folder / "schema.sql").read_text(encoding="utf-8")
    # Without symbolic links, as on Windows, Git writes the target's path into the file.
    return (folder / script).read_text(encoding="utf-8") if script.startswith("../") else script


def messages(connection: Any, sql: str) -> list[tuple[str, str]]:
    """Runs a script, and returns the level and the text of each message of the server."""
    said: list[tuple[str, str]] = []

    def note(notice: Any) -> None:
        parts = (notice.message_primary, notice.message_detail, notice.message_hint)
        said.append((notice.severity_nonlocalized, "\n".join(filter(None, parts))))

    if hasattr(connection, "add_notice_handler"):
        connection.add_notice_handler(note)
        connection.execute(sql)
        connection.remove_notice_handler(note)
        return said
    connection.notices = notices = _Notices()
    connection.cursor().execute(sql)
    # psycopg2 has only the text, in the server's language. An unknown level is shown as a warning.
    split = (notice.strip().partition(":") for notice in notices)
    return [(level if level == "NOTICE" else "WARNING", text.strip()) for level, _, text in split]


class _Notices(list[str]):
    """psycopg2 shortens a plain list to 50 notices."""

    def __delitem__(self, _: Any) -> None:
        pass


def status(connection: Any, fence: str | None, limit: int) -> None:
    print(report(connection, "status_report(%s, %s)", fence, limit))


def history(connection: Any, fence: str, limit: int, expect: datetime.timedelta | None) -> None:
    leases = report(connection, "history_report(%s, %s)", fence, limit)
    overdue = expect and report(connection, "overdue_report(%s, %s)", fence, expect)
    try:
        if leases:
            print(leases, flush=True)
        elif not expect:
            print(f"{printable(fence)} has no history", file=sys.stderr)
    finally:
        # A reader that closes the pipe early, as `head` does, must not turn the alarm into a success.
        if overdue:
            sys.exit(overdue)


def report(connection: Any, call: str, *parameters: object) -> str:
    """Returns the text of a function in sql/reports."""
    return "\n".join(
        printable(line) for (line,) in query(connection, f"select fencegate.{call}", *parameters)
    )


def query(connection: Any, sql: str, *parameters: object) -> list[Sequence[Any]]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters or None)
        return list(cursor.fetchall())


def printable(line: str | bytes) -> str:
    """Labels come from other programs, and may not control the terminal."""
    text = line.decode(errors="replace") if isinstance(line, bytes) else line
    encoding = sys.stdout.encoding
    return _CONTROLS.sub("\ufffd", text).encode(encoding, errors="replace").decode(encoding)


def duration(text: str) -> datetime.timedelta:
    """Reads 25h, 90min, "1day 1h", or a number of seconds."""
    part = rf"\s*(\d{{1,8}}(?:\.\d+)?)\s*((?:{'|'.join(_UNITS)})(?![a-z])|$)\s*"
    if re.fullmatch(f"(?:{part})+", text):
        seconds = sum(float(number) * _UNITS[unit or "s"] for number, unit in re.findall(part, text))
        if 0 < seconds < datetime.timedelta.max.total_seconds():
            return datetime.timedelta(seconds=seconds)
    raise argparse.ArgumentTypeError("write a time above zero, such as 90s, 15m, 25h or 7d")


def count(text: str) -> int:
    if text.isascii() and text.isdigit() and 0 < int(text) < 2**31:
        return int(text)
    raise argparse.ArgumentTypeError("write a whole number above zero")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m fencegate", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    migrating = commands.add_parser("migrate", help="install or upgrade the schema fencegate")
    migrating.add_argument("url", nargs="?", help="the same as --database")
    showing = commands.add_parser("status", help="show the holders, and the last refused writes")
    showing.add_argument("fence", nargs="?")
    showing.add_argument("--limit", type=count, default=1000, help="maximum number of fences (1000)")
    listing = commands.add_parser("history", help="show who held a fence, and how that ended")
    listing.add_argument("fence")
    listing.add_argument("--limit", type=count, default=20, help="maximum number of holders (20)")
    listing.add_argument(
        "--expect", type=duration, metavar="TIME", help="fail unless a run succeeded within it"
    )
    for command in (migrating, showing, listing):
        command.add_argument(
            "--database", "--store", metavar="URL", help="by default, the variable DATABASE_URL"
        )
    arguments = parser.parse_args()
    if arguments.command == "status" and "/" in (arguments.fence or ""):  # No fence has a slash in its name.
        arguments.url, arguments.fence = arguments.fence, None
    return arguments


def main() -> None:
    arguments = parse_arguments()
    url = getattr(arguments, "url", None) or arguments.database or os.environ.get("DATABASE_URL")
    if not url:
        sys.exit("name the database: --database postgres://USER@HOST/DATABASE, or the variable DATABASE_URL")
    try:
        with closing(connect_to(url)()) as connection:
            connection.autocommit = True
            if arguments.command == "migrate":
                migrate(connection)
            elif arguments.command == "status":
                status(connection, arguments.fence, arguments.limit)
            else:
                history(connection, arguments.fence, arguments.limit, arguments.expect)
    except BrokenPipeError:  # The reader has seen enough, as `head` has.
        os._exit(0)
    except Exception as error:
        remedy = ""
        if sqlstate(error) == "42501":
            remedy = _REMEDIES["migrate" if arguments.command == "migrate" else "grant"]
        elif sqlstate(error) in ("3F000", "42883") and arguments.command != "migrate":
            remedy = _REMEDIES["upgrade"]
        sys.exit(f"{str(error).partition(chr(10) + 'CONTEXT:')[0].strip()}\n{remedy}".strip())


if __name__ == "__main__":
    main()
