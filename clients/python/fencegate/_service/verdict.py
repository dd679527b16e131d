"""The end of a scheduled run whose work has returned. fencegate.end_run decides whether it has succeeded."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from .._drivers import Secret
from .._lease.errors import OldSchema, OpenTransaction, OutcomeUnknown, lost_answer, message, sqlstate
from .._lease.grant import RunReport, State
from .._lease.transactions import OpenTransactions
from .._threads import clock
from .acquisition import OUTAGE_PAUSE
from .database import Database, Usage
from .older_releases import has_succeeded_without_end_run
from .releaser import OBJECT_IN_USE, open_transaction
from .service import OwnGrant

_END_RUN = """
    select verdict = 'succeeded', reason, detail, lease = 'held'
      from fencegate.end_run({fence}, {token}, failed => {failed}::boolean,
                             called_complete => {called_complete}::boolean, end_writers => false)"""
_LOCK_NOT_AVAILABLE = "55P03"

# How long the end of a job waits for a commit that is under way. Postgres waits as long.
COMMIT_TIMEOUT = 0.5
COMMIT_POLL_INTERVAL = 0.05

# A gateway sends only the reason.
_DETAILS = {
    "not-completed": "did not commit a transaction that calls complete",
    "open-transaction": "left a transaction open that had written",
}


class Verdict(NamedTuple):
    has_succeeded: bool
    reason: str
    detail: str


def has_uncommitted_write(
    transactions: OpenTransactions, database: Database | None, tokens: Collection[str], outage_timeout: float
) -> bool:
    """Whether a job has left a transaction open that is not known to have only read.

    The verdict cannot rely on the database for this. Once a timeout, an error or a restart has rolled the
    transaction back, the database sees no trace of it.
    """
    began = clock()
    while True:
        timeout = COMMIT_TIMEOUT
        try:
            has_written = database and transactions.is_any_open() and database.usage(tokens) is Usage.WRITTEN
            # In this order, because the server tells the driver before it releases a transaction's locks.
            if not (has_written or transactions.is_any_rolled_back()):
                return False
        except Exception as error:
            if lost_answer(error):
                timeout = outage_timeout
                time.sleep(OUTAGE_PAUSE)
        if clock() >= began + timeout:
            return True
        time.sleep(COMMIT_POLL_INTERVAL)


def end_run(grant: OwnGrant, report: RunReport, timeout: float) -> Verdict:
    """Releases the lease, and returns the verdict. Raises OutcomeUnknown after the timeout."""
    grant.service.renewer.get().remove(grant)
    end = clock() + timeout
    while True:
        try:
            # A gateway would disconnect an open transaction, also one that has only read.
            if grant.store and (report.transactions.is_any_open() or not grant.service.disconnects_writers):
                with suppress(OldSchema):
                    return _call_end_run(grant.store, grant, report)
            return _release_and_ask(grant, report)
        except Exception as error:
            if isinstance(error, OpenTransaction) or sqlstate(error) == OBJECT_IN_USE:
                grant.release_later(failed=True)  # The error probably ends the transaction, too.
                raise open_transaction(grant) from None
            if clock() >= end or not (lost_answer(error) or sqlstate(error) == _LOCK_NOT_AVAILABLE):
                grant.release_later(failed=report.failed or report.called_complete)
                raise OutcomeUnknown(
                    f'the outcome of the job "{grant.name}" is unknown: {message(error)}. '
                    "Retry the job, which is skipped if it is done"
                ) from error
        time.sleep(OUTAGE_PAUSE)


def _call_end_run(database: Database, grant: OwnGrant, report: RunReport) -> Verdict:
    parameters = {
        "fence": grant.fences[0],
        "token": Secret(grant.tokens[0]),
        "failed": str(report.failed),
        "called_complete": str(report.called_complete),
    }
    has_succeeded, reason, detail, is_held = database.ask(_END_RUN, parameters, durably=True)
    if reason != "lease-lost":
        grant.state = State.RELEASED
    # A gateway has yet to release its external lock.
    if is_held or grant.service.disconnects_writers:
        grant.release_later(failed=not has_succeeded)
    return Verdict(has_succeeded, reason, detail)


def _release_and_ask(grant: OwnGrant, report: RunReport) -> Verdict:
    """Through a gateway, whose response has the verdict, and for a schema without end_run."""
    # A release cannot report the call of complete. If that has committed, it outweighs this failure.
    failed = report.failed or report.called_complete
    grant.release(failed=failed, may_be_in_use=report.transactions.is_any_open())
    has_succeeded, reason = grant.run_succeeded, grant.run_reason
    if has_succeeded is None:
        has_succeeded = _has_succeeded_on_old_server(grant, report)
    if reason is None or reason == "work-failed":
        if report.called_complete and not report.failed and grant.state is State.RELEASED:
            detail = f'the job "{grant.name}" called complete, but that transaction did not commit'
            return Verdict(has_succeeded, "not-completed", detail)
        reason = "lease-lost"
    cause = _DETAILS.get(reason, "ended before a success was stored")
    return Verdict(has_succeeded, reason, f'the job "{grant.name}" {cause}: run the job again')


def _has_succeeded_on_old_server(grant: OwnGrant, report: RunReport) -> bool:
    if grant.store:
        with suppress(OldSchema):  # Perhaps only the gateway is old.
            return _call_end_run(grant.store, grant, report).has_succeeded
    return has_succeeded_without_end_run(grant, report)
