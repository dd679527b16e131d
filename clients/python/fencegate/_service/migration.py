"""Installs or upgrades the schema fencegate, with the script in this package."""

from contextlib import closing
from pathlib import Path

from .._connection.connection import Connection
from .._connection.notices import Notice
from .._errors import INSUFFICIENT_PRIVILEGE, Error, logger, message, sqlstate
from .database import Database

OWNER_REMEDY = "Run this as the owner of the database. Other roles need only usage on the schema fencegate."

_BEGIN = "begin isolation level read committed, read write; set local client_min_messages = notice"


def migrate(database: Database) -> list[str]:
    """Logs the server's warnings, and returns them."""
    try:
        with closing(database.open()) as connection:
            notices = install_schema(connection) + renew_protections(connection)
    except Exception as error:
        if sqlstate(error) == INSUFFICIENT_PRIVILEGE:
            raise Error(f"could not migrate: {message(error)}. {OWNER_REMEDY}") from error
        raise
    warnings = [notice.text for notice in notices if notice.level == "WARNING"]
    for warning in warnings:
        logger.warning("%s", warning)
    return warnings


def install_schema(connection: Connection) -> list[Notice]:
    """The script takes its own lock, and never downgrades. If it changes nothing, a NOTICE says why."""
    notices = connection.run_script(f"{_BEGIN}; {read_schema()}\n; commit")
    return [notice for notice in notices if "renew_protections" not in notice.text]


def renew_protections(connection: Connection) -> list[Notice]:
    """The script renews only the protections whose tables it can lock at once. This waits for the others."""
    return connection.run_script("call fencegate.renew_protections()")


def read_schema() -> str:
    """Reads in text mode, which turns CRLF into LF. In a checkout, the file is a link to sql/schema.sql."""
    folder = Path(__file__).parents[1]
    script = (folder / "schema.sql").read_text(encoding="utf-8")
    # Without symbolic links, as on Windows, Git writes the target's path into the file.
    return (folder / script).read_text(encoding="utf-8") if script.startswith("../") else script
