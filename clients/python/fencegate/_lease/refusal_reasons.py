"""The reasons for which the database refuses a token. A new reason is one more entry of `REASONS`."""

from typing import NamedTuple

from .._errors import sqlstate


class RefusalReason(NamedTuple):
    # As in fencegate.rejections.
    name: str
    sqlstate: str
    # Whether the lease is over. Otherwise its token writes again after a renewal.
    is_final: bool
    # The problem details of a gateway and of `require_token`.
    problem: str
    status: int
    title: str
    detail: str


STALE = RefusalReason(
    name="stale",
    sqlstate="ZF001",
    is_final=True,
    problem="token-stale",
    status=412,
    title="The fencing token is stale",
    detail="the token of {fence} is stale: acquire the fence again",
)
REASONS = (
    STALE,
    RefusalReason(
        name="not-renewed",
        sqlstate="ZF002",
        is_final=False,
        problem="token-not-renewed",
        status=409,
        title="The lease was not renewed since the database restarted",
        detail="the lease of {fence} was not renewed since the database server was restarted: "
        "renew it, then try again",
    ),
)


def refusal_reason(error: BaseException | None) -> RefusalReason | None:
    """Returns None unless the error, or its cause, is the refusal of a token."""
    state = sqlstate(error)
    return next((reason for reason in REASONS if reason.sqlstate == state), None)
