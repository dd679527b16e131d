"""The notices and warnings that the server sends during a script. Each driver reports them differently."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple


class Notice(NamedTuple):
    # NOTICE or WARNING, for example.
    level: str
    # The message, with its detail and hint on further lines.
    text: str


@contextmanager
def collecting_notices(driver: Any) -> Iterator[list[Notice]]:
    """Yields a list, which has the notices of a driver's connection after the block."""
    notices: list[Notice] = []

    def add(level: str, *parts: str | None) -> None:
        notices.append(Notice(level, "\n".join(filter(None, parts))))

    def add_of_psycopg(notice: Any) -> None:
        add(notice.severity_nonlocalized, notice.message_primary, notice.message_detail, notice.message_hint)

    def add_of_asyncpg(_connection: object, notice: Any) -> None:
        add(notice.severity_en, notice.message, notice.detail, notice.hint)

    if hasattr(driver, "add_notice_handler"):
        driver.add_notice_handler(add_of_psycopg)
        yield notices
        driver.remove_notice_handler(add_of_psycopg)
    elif hasattr(driver, "add_log_listener"):
        driver.add_log_listener(add_of_asyncpg)
        yield notices
        driver.remove_log_listener(add_of_asyncpg)
    else:
        driver.notices = lines = _UnlimitedList()
        yield notices
        # psycopg2 has only the text, in the server's language. An unknown level counts as a warning.
        for level, _, text in (line.partition(":") for line in lines):
            add(level if level == "NOTICE" else "WARNING", text.strip())


class _UnlimitedList(list[str]):
    """psycopg2 shortens a plain list to 50 notices."""

    def __delitem__(self, _: Any) -> None:
        pass
