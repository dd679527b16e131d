"""The end of a job whose work has returned. fencegate.end_run decides whether it has succeeded."""

import time
from typing import NamedTuple

from .._drivers import Secret
from .._errors import Error, OpenTransaction, OutcomeUnknown, is_outage, message, sqlstate
from .._lease.grant import RunReport, State
from .._threads import clock
from .database import Database
from .own_grant import OwnGrant
from .releaser import OBJECT_IN_USE, open_transaction
from .service import LockService
from .waiter import OUTAGE_PAUSE, Options

_END_RUN = """
    select verdict = 'succeeded', reason, detail, lease = 'held'
      from fencegate.end_run({fence}, {token}, failed => {failed}::boolean,
                             called_complete => {called_complete}::boolean, end_writers => false)"""
_LOCK_NOT_AVAILABLE = "55P03"

_RETRY_REMEDY = "A retry is skipped if the job is done. Otherwise it repeats the work, whose commits stay"

# A gateway sends only the reason.
_DETAILS = {
    "not-completed": "did not commit a transaction that calls complete",
    "open-transaction": "left a transaction open that had written",
}


class Verdict(NamedTuple):
    has_succeeded: bool
    reason: str
    detail: str


def end_run(service: LockService, grant: OwnGrant, report: RunReport, options: Options) -> Verdict:
    """Releases the lease, and returns the verdict. Raises OutcomeUnknown if an outage lasts."""
    service.renewer.get().remove(grant)
    end = clock() + options.outage_timeout
    while True:
        try:
            # A gateway would disconnect an open transaction, also one that has only read.
            if grant.store and (report.transactions.is_any_open() or not service.disconnects_writers):
                return _call_end_run(service, grant.store, grant, report)
            return _release_at_gateway(service, grant, report)
        except Exception as error:
            if isinstance(error, OpenTransaction) or sqlstate(error) == OBJECT_IN_USE:
                grant.release_later(failed=True)  # The error probably ends the transaction, too.
                raise open_transaction(grant) from None
            if clock() >= end or not (is_outage(error) or sqlstate(error) == _LOCK_NOT_AVAILABLE):
                grant.release_later(failed=report.failed or report.called_complete)
                remedy = "" if options.once_for is None else f". {_RETRY_REMEDY}"
                raise OutcomeUnknown(
                    f'the outcome of the job "{grant.name}" is unknown: {message(error)}{remedy}'
                ) from error
        time.sleep(OUTAGE_PAUSE)


def _call_end_run(service: LockService, database: Database, grant: OwnGrant, report: RunReport) -> Verdict:
    database.check_schema()  # If a gateway has granted the lease, this may be the first request.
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
    if is_held or service.disconnects_writers:
        grant.release_later(failed=not has_succeeded)
    return Verdict(has_succeeded, reason, detail)


def _release_at_gateway(service: LockService, grant: OwnGrant, report: RunReport) -> Verdict:
    """The gateway's response has the verdict."""
    # A release cannot report the call of complete. If that has committed, it outweighs this failure.
    failed = report.failed or report.called_complete
    grant.release(failed=failed, may_be_in_use=report.transactions.is_any_open())
    # The release of an expired lease raises no error if the gateway is unreachable.
    if grant.run_succeeded is None:
        if grant.store:
            return _call_end_run(service, grant.store, grant, report)
        if report.called_complete or not report.failed:
            raise Error("the gateway gave no verdict")
    has_succeeded, reason = bool(grant.run_succeeded), grant.run_reason
    if reason is None or reason == "work-failed":
        if report.called_complete and not report.failed and grant.state is State.RELEASED:
            detail = f'the job "{grant.name}" called complete, but that transaction did not commit'
            return Verdict(has_succeeded, "not-completed", detail)
        reason = "lease-lost"
    cause = _DETAILS.get(reason, "ended before a success was stored")
    remedy = "run the job again if it is safe to repeat, because its earlier commits stay"
    return Verdict(has_succeeded, reason, f'the job "{grant.name}" {cause}: {remedy}')
