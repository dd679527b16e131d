"""What the schemas and gateways of older releases lack, and what the client does without it.

    up to  lacks                            the client                             in
    0.1.1  renew_many                       renews each lease by itself            postgres.py
    0.1.1  `failed` of a release            releases again without it              postgres.py, gateway.py
    0.1.1  enter_session                    checks a script only at its start      _guard/guard.py
    0.1.2  skip_reason                      gives no reason for a skip             postgres.py
    0.1.3  complete, has_succeeded          takes a clean release for a success    this file
    0.1.3  `backfill`                       sends it only if it is true            database.py, gateway.py
    0.1.4  `exactly_once`                   sends it only if it is true            database.py, gateway.py
    0.1.4  end_run                          releases, and reads what was stored    this file
    0.1.4  renewal of any ZooKeeper lease   follows the gateway's redirect         _connection/http.py
    0.1.6  a verdict on `once`              takes a clean release for a success    verdict.py

The client never queries a version. It sends the newest request, and falls back if the server rejects it.
"""

from __future__ import annotations

from contextlib import suppress

from .._connection.connection import Parameters
from .._drivers import Secret
from .._lease.errors import OldSchema
from .._lease.grant import RunReport, State
from .._lease.refusal_reasons import refusal_reason
from .database import Database
from .service import OwnGrant

_HAS_SUCCEEDED = "select fencegate.has_succeeded({fence}, {token})"
_COMPLETE = "select fencegate.complete({fence}, {token})"
# An older end_run would accept the lease, and misjudge it. This fails there, because has_written is as new.
IF_END_RUN_TAKES_ONCE = "where 'fencegate.has_written'::regproc is not null"


def has_succeeded_without_end_run(grant: OwnGrant, report: RunReport) -> bool:
    """For a scheduled run that the caller has released."""
    is_clean = grant.state is State.RELEASED and not (report.failed or report.called_complete)
    if grant.store:
        run = {"fence": grant.fences[0], "token": Secret(grant.tokens[0])}
        with suppress(OldSchema):
            # A transaction that has only read delays the release, and the lease may expire before it ends.
            if is_clean and not any(grant.store.ask(_HAS_SUCCEEDED, run)):
                _complete_unless_over(grant.store, run)
            return any(grant.store.ask(_HAS_SUCCEEDED, run))
    elif report.called_complete:
        raise OldSchema("the gateway is too old to report it")
    return is_clean


def _complete_unless_over(database: Database, run: Parameters) -> None:
    try:
        database.ask(_COMPLETE, run)
    except Exception as error:
        if not refusal_reason(error):
            raise
