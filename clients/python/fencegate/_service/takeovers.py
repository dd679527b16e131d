"""Notices when another client takes the fence of an external lock. Such a lease has no renewals to tell."""

from __future__ import annotations

from collections.abc import Sequence

from .._drivers import array
from .._errors import logger
from .._lease.grant import State
from .database import Database
from .own_grant import OwnGrant

POLL_INTERVAL = 1.0

# The 1-based indexes of the stale tokens. It must not renew them: after a restart of Postgres, that needs the
# external lock. A standby may not have a token yet.
_STALE_TOKENS = """
    select coalesce(string_agg(n::text, ' '), '')
      from unnest({fences}::text[], {tokens}::text[]) with ordinality held(fence, token, n)
     where (fencegate.refusal(fence, sha256(convert_to(token, 'UTF8')))).reason = 'stale'
       and not pg_is_in_recovery()"""


def poll(database: Database, grants: Sequence[OwnGrant], timeout: float, *, in_background: bool) -> None:
    """Marks the grants whose token is stale as lost."""
    parameters = {
        "fences": array(grant.fences[0] for grant in grants),
        "tokens": array(grant.tokens[0] for grant in grants),
    }
    ask = database.ask_once if in_background else database.ask
    (indexes,) = ask(_STALE_TOKENS, parameters, timeout, is_renewal=in_background)
    for index in indexes.split():
        grant = grants[int(index) - 1]
        if grant.state is State.HELD:  # Otherwise it was released meanwhile.
            grant.lose()
            logger.error("the lock %r was lost", grant.name)
