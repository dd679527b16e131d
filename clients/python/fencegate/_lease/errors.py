"""fencegate's errors, and what it reads from those of the drivers."""

import functools
import logging
import math
import re
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Any, Literal

logger = logging.getLogger("fencegate")

_DRIVERS = {"psycopg", "psycopg2", "asyncpg"}

INSUFFICIENT_PRIVILEGE = "42501"
GRANT_REMEDY = "run `grant usage on schema fencegate to ROLE`"
# A new lease waits for the transactions of the last one, or terminates them.
UNKNOWN_OUTCOME_REMEDY = "acquire a new lease, and only then read the data to find out"

# libpq gives no SQLSTATE for a failed login, so only the text tells a rejection from an outage.
_REJECTED_LOGIN = re.compile(
    r"no password supplied|server does not support SSL|certificate verify failed"
    r"|FATAL: .*(authentication failed|pg_hba\.conf|is not permitted to log in"
    r'|(role|database) ".*" does not exist|permission denied for database|no such (user|database))'
)
_CONNECTION_LIMIT = re.compile(r"FATAL: .*(too many (connections|clients)|remaining connection slots)")

SkipReason = Literal["done", "superseded", "running", "failed"]


class Error(Exception):
    """Base class of fencegate's errors. Driver exceptions pass through unless the lock was lost."""


class LockHeld(Error, TimeoutError):
    """Another client still held the lock when `wait` ran out, or the caller already holds the lock itself."""


class Skipped(LockHeld):
    """A job did not get its lock."""

    def __init__(self, detail: str, reason: SkipReason | None = None, *, is_blocked: bool = False) -> None:
        super().__init__(detail)
        self.reason = reason
        # The scheduled time is still due, and the holder does not run it.
        self.is_blocked = is_blocked

    @property
    def is_final(self) -> bool:
        """Whether waiting for a run elsewhere would change nothing."""
        return self.reason not in ("running", None)


class BadTime(Error, ValueError):
    """The server cannot read a scheduled time."""


class LeaseLost(Error):
    """The lock was lost. Acquire it again, and reread your data before you repeat the work.

    If a statement raised this error, its transaction was not committed, unless the error is also an
    OutcomeUnknown. Earlier commits stay. The end of a lock's block can raise it too, after all your writes
    have committed. `fences` has the names of the lost locks.
    """

    # The names of the locks that were lost.
    fences: tuple[str, ...] = ()
    # When this process acquired the lease that it has lost. Minus infinity if the refused token was not its
    # own, or was used after its release. `lead` needs this to tell whether a new term can help.
    _held_since = math.inf

    def __init__(self, *arguments: object, fences: tuple[str, ...] = ()) -> None:
        super().__init__(*arguments)
        self.fences = fences


class NoLease(Error):
    """With `require_lease`, code without a lease has tried to write. That write was not committed."""


class AlreadyCompleted(Error):
    """The job has already succeeded: an earlier transaction of this run called `complete`, and committed.

    Let the error roll the current transaction back, and do not retry that transaction.
    """


class OpenTransaction(Error, RuntimeError):
    """A lock, a job or a leader ended without a commit that it needed.

    Either a transaction that had written was still open, or a run of `once_for` had to commit a transaction
    with `Lease.complete`, and did not. Earlier commits stay.
    """


class NoAnswer(Error, ConnectionError):
    """A server did not respond in time. The request may have been executed all the same."""


class NotSent(NoAnswer):
    """A request has not left this process, because there was no connection or no credential."""


class OutcomeUnknown(NoAnswer):
    """The client could not find out whether a write, a commit or a job has succeeded.

    Read your data before you repeat the write. If `may_still_commit` is true, the write may still be running,
    so release the lock and acquire it again before you read. In a scheduled job, let the error fail the run.
    """

    # If false, the write is over, so a read shows whether it has happened. If true, only a read under a
    # new lease does.
    may_still_commit = True


class GatewayError(Error):
    """A gateway has rejected a request. Nothing was written, unless `problem` is "internal".

    `problem` is the name of the error, and `details` has fields such as "column" and "constraint".
    """

    status = 0
    # The name of the problem, such as "row-refused". None for the response of a proxy.
    problem: str | None = None
    # The problem details, with members such as "column", "constraint" and "sqlstate".
    details: Mapping[str, Any] = {}
    # In seconds.
    retry_after = 0.0


class GatewayUnavailable(GatewayError, NoAnswer):
    """The same request may succeed later."""


class OldSchema(Error):
    """The schema fencegate is missing, or is too old for this client."""


@functools.lru_cache(1000)
def warn_once(text: str) -> None:
    logger.warning("%s", text)


def framework_remedy() -> str:
    """The end of the message about an uncommitted write. FastAPI ends dependencies in reverse order."""
    if "fastapi" not in sys.modules:
        return ""
    return (
        ". If the lock and the session are dependencies of FastAPI, commit in a dependency that depends on "
        'the lock, and give both scope="function"'
    )


def sqlstate(error: BaseException | None) -> str | None:
    """The SQLSTATE of an error from any driver, SQLAlchemy or Django."""
    while error is not None:
        state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if state:
            return str(state)
        error = getattr(error, "orig", None) or error.__cause__
    return None


def message(error: BaseException) -> str:
    """The first line of a driver's error. The others may have the statement."""
    return str(getattr(error, "orig", None) or error).partition("\n")[0]


def hint(error: BaseException) -> str:
    """The remedy that Postgres has sent with an error."""
    error = getattr(error, "orig", None) or error
    return getattr(getattr(error, "diag", None), "message_hint", None) or getattr(error, "hint", None) or ""


def is_from_driver(error: BaseException | None) -> bool:
    """Whether a driver for Postgres has raised the error or its cause. asyncpg passes OSError on as it is."""
    if error is None:
        return False
    frames = traceback.walk_tb(error.__traceback__)
    modules = [type(error).__module__, *(frame.f_globals.get("__name__", "") for frame, _ in frames)]
    return any(name.partition(".")[0] in _DRIVERS for name in modules) or is_from_driver(error.__cause__)


def is_database_error(error: BaseException) -> bool:
    """Whether a driver raised it. All of them use the class names of PEP 249, except asyncpg."""
    names = {base.__name__ for base in type(error).__mro__}
    return bool(names & {"DatabaseError", "InterfaceError", "PostgresError"})


def is_fatal(error: BaseException) -> bool:
    """Whether Postgres or a pooler has ended the session with this error."""
    error = getattr(error, "orig", None) or error
    fields = getattr(error, "diag", error)
    # `severity` is in the server's language, but some poolers send no other.
    severities = {
        getattr(fields, name, None) for name in ("severity", "severity_nonlocalized", "severity_en")
    }
    return bool(severities & {"FATAL", "PANIC"} or (error.__cause__ and is_fatal(error.__cause__)))


def is_rejected_login(error: BaseException) -> bool:
    if state := sqlstate(error):
        # 28: the role or its password. 3D000: the database does not exist.
        return state.startswith(("28", "3D000", INSUFFICIENT_PRIVILEGE)) and is_fatal(error)
    return is_database_error(error) and bool(_REJECTED_LOGIN.search(str(error)))


def is_connection_limit(error: BaseException) -> bool:
    return sqlstate(error) == "53300" or bool(_CONNECTION_LIMIT.search(str(error)))


def lost_answer(error: BaseException) -> bool:
    """Whether the connection broke. Then the statement may have been executed all the same."""
    if isinstance(error, OpenTransaction):  # It may be an OutcomeUnknown, but the server has responded.
        return False
    state = sqlstate(error)
    if state:
        # 08: connection failures. 57P: the server stops, starts or is a standby. 53300: it has too many
        # connections. 26000: a pooler has lost the statement. 25P03, 25P04: a timeout has ended the session.
        return state.startswith(("08", "57P", "53300", "26000", "25P03", "25P04"))
    if isinstance(error, TimeoutError) and error.errno is None:
        return False  # A time limit of the program.
    if type(error).__name__ in ("OperationalError", "InterfaceError"):
        return not is_rejected_login(error)
    # SQLAlchemy also knows the disconnections for which a driver raises an error of another class.
    return isinstance(error, OSError) or getattr(error, "connection_invalidated", False)


def is_outage(error: BaseException) -> bool:
    """Whether the server that has granted a lease may accept its release later."""
    # The password may be in rotation. 25006: the server is a standby.
    return lost_answer(error) or is_rejected_login(error) or sqlstate(error) == "25006"


def with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yields the error and all that it wraps: its causes, and the members of an ExceptionGroup."""
    errors = [error]
    for each in errors:
        yield each
        if is_database_error(each):  # Its cause is the same error, as the driver has raised it.
            continue
        members = getattr(each, "exceptions", None)
        wrapped = (each.__cause__ or each.__context__, *(members if isinstance(members, tuple) else ()))
        errors.extend(other for other in wrapped if isinstance(other, BaseException) and other not in errors)
