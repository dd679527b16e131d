"""Prepares a database for locks, and shows them, without the program `fencegate`."""

import argparse
import datetime
import os
import re
import sys
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from ._connection.connection import BlockingConnection, connect_to
from ._errors import sqlstate
from ._service.migration import OWNER_REMEDY, install_schema, renew_protections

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
    "migrate": OWNER_REMEDY,
    "grant": "Run `grant usage on schema fencegate to ROLE`.",
    "upgrade": "The database lacks fencegate's schema, or has an old one: run `python -m fencegate migrate`.",
}


def migrate(driver: Any) -> None:
    ((existed,),) = query(driver, "select to_regnamespace('fencegate') is not null")
    with closing(BlockingConnection(driver)) as connection:
        notices = install_schema(connection)
        unchanged = [notice.text for notice in notices if notice.level == "NOTICE"]
        if not unchanged:
            notices += renew_protections(connection)
    for notice in notices:
        if notice.level == "WARNING":
            print(f"warning: {notice.text}", file=sys.stderr)
    print(*unchanged or ["the schema fencegate is up to date" if existed else "created the schema fencegate"])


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
