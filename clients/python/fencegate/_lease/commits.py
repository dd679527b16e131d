"""Decides what a block raises if its lease is lost and one of its connections has broken.

A takeover terminates the open transactions of the former holder, so the two usually come together. But
LeaseLost says that the transaction has changed nothing, and a commit without a response may have succeeded.

    when the connection broke     the block raises
    no commit was under way       LeaseLost
    a commit had been sent        OutcomeUnknown
    the guard cannot tell         an error of both classes
"""

from collections.abc import Iterator
from contextlib import contextmanager

from .._errors import (
    UNKNOWN_OUTCOME_REMEDY,
    Error,
    LeaseLost,
    OpenTransaction,
    OutcomeUnknown,
    is_database_error,
    is_fatal,
    lost_answer,
    sqlstate,
)
from .transactions import OpenTransactions

# The attribute of a driver's error in which the guard notes whether a commit had been sent.
_NOTE = "_fencegate_commits"
_ADMIN_SHUTDOWN = "57P01"


class CommitOutcomeUnknown(OutcomeUnknown):
    """The lock was lost, and a commit has got no response."""


class LeaseLostAndOutcomeUnknown(LeaseLost, OutcomeUnknown):
    """The lock was lost, and the client cannot see whether a commit was under way."""


class OpenTransactionAndOutcomeUnknown(OpenTransaction, OutcomeUnknown):
    """Postgres has an open write under the lease, which may be a commit whose connection has broken."""


@contextmanager
def sending(*, commits: bool) -> Iterator[None]:
    """Notes in the error of a request whether it could commit. The innermost block knows best."""
    try:
        yield
    except Exception as error:
        if is_database_error(error) or isinstance(error, OSError):
            vars(error).setdefault(_NOTE, commits)
        raise


def explain_loss(loss: LeaseLost, error: BaseException | None) -> Error:
    """Returns the error for a block that has ended with `error`, and whose lease is lost."""
    commits = {_was_committing(cause) for cause in _breaks(error)}
    doubt = "A connection broke, so a commit that was under way may have succeeded"
    text = f"{loss}. {doubt}: {UNKNOWN_OUTCOME_REMEDY}"
    if True in commits:
        return CommitOutcomeUnknown(text)
    return LeaseLostAndOutcomeUnknown(text, fences=loss.fences) if None in commits else loss


def has_broken_connection(error: BaseException) -> bool:
    return is_database_error(error) and any(_breaks(error))


def explain_open_write(text: str, transactions: OpenTransactions) -> OpenTransaction:
    """The outcome is certain only if the client has seen the write in a transaction that is left open."""
    if transactions.has_any_written():
        return OpenTransaction(text)
    doubt = "If its connection broke during the commit, it may still succeed"
    return OpenTransactionAndOutcomeUnknown(f"{text}. {doubt}: {UNKNOWN_OUTCOME_REMEDY}")


def _was_committing(error: BaseException) -> bool | None:
    # A takeover causes no other fatal error. A pooler sends one in place of any response.
    is_from_pooler = is_fatal(error) and sqlstate(error) != _ADMIN_SHUTDOWN
    return getattr(error, _NOTE, is_from_pooler or None)


def _breaks(error: BaseException | None) -> Iterator[BaseException]:
    """The broken connections behind an error. A library wraps them, and a failed rollback replaces them."""
    while error is not None:
        is_noted = hasattr(error, _NOTE)
        if (is_noted or error.__cause__ is None) and (lost_answer(error) or is_fatal(error)):
            yield error
        error = None if is_noted else error.__cause__ or error.__context__
