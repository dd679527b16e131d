"""Decides whether work has returned with a write that it has not committed.

Postgres judges a transaction that is still open. One that it has rolled back counts only if the client has
seen it write. Doubt is no failure, because a job that fails after its commit runs twice.
"""

import time
from collections.abc import Callable

from .._errors import logger, message
from .._lease.lease import Lease
from .._threads import clock
from .database import Database, Usage

# How long the end of the work waits for another thread's commit. Postgres waits as long.
COMMIT_TIMEOUT = 0.5
COMMIT_POLL_INTERVAL = 0.05


def has_disconnected_write(lease: Lease) -> bool:
    """For a plain block. Its release finds an open write, and the application knows of an aborted one."""
    transactions = lease._open_transactions()
    if persists(lambda: any(each.has_written for each in transactions.disconnected())):
        return True
    if transactions.disconnected():
        _warn_of_rollback(lease)
    return False


def has_seen_write(lease: Lease) -> bool:
    """For a plain block of a client without a database. The application knows of an aborted write."""
    transactions = lease._open_transactions()
    return has_disconnected_write(lease) or persists(transactions.has_committable_write)


def has_uncommitted_write(lease: Lease, database: Database | None, ttl: float) -> bool:
    """For a job or a leader. Their release would take a write that times out meanwhile for a commit.

    A thread that has borrowed the lease gets up to `ttl` for its commit, because the job does not control it.
    """
    transactions = lease._open_transactions()

    def is_uncommitted() -> bool:
        # In this order, because the server tells the driver before it releases a transaction's locks.
        usage = _usage(lease, database) if database and transactions.is_any_open() else None
        if usage is Usage.READ:
            return any(each.has_written for each in transactions.rolled_back())
        return usage is Usage.WRITTEN or transactions.has_any_written()

    if persists(is_uncommitted, ttl if transactions.are_left_to_others() else COMMIT_TIMEOUT):
        return True
    if transactions.rolled_back():
        _warn_of_rollback(lease)
    return False


def has_open_write(lease: Lease) -> bool:
    """Whether a transaction has written by now. Only Postgres knows of a write inside a function."""
    if lease._open_transactions().has_any_written():
        return True
    database = lease._store()
    return isinstance(database, Database) and _usage(lease, database) is Usage.WRITTEN


def persists(condition: Callable[[], bool], timeout: float = COMMIT_TIMEOUT) -> bool:
    """Whether the condition outlasts the time that another thread gets for its commit."""
    end = clock() + timeout
    while condition():
        if clock() >= end:
            return True
        time.sleep(COMMIT_POLL_INTERVAL)
    return False


def _usage(lease: Lease, database: Database) -> Usage | None:
    try:
        return database.usage(lease.tokens.values())
    except Exception as error:
        logger.warning("could not check the open transactions of the lock %r: %s", lease.name, message(error))
        return None


def _warn_of_rollback(lease: Lease) -> None:
    logger.warning(
        "the server has rolled back a transaction that was left open under the lock %r. The client saw no "
        "write in it, so that is no failure. Commit or roll back before the work returns",
        lease.name,
    )
