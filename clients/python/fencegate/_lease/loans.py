"""How long a thread, or a task of an executor, keeps a lease that it has borrowed from its starter.

    the lease's block           a thread                     a task of an executor
    is open                     is guarded                   is guarded
    has ended cleanly           goes on without the lease    goes on without the lease
    has ended after a loss      goes on without the lease    is refused

Work that a block has not waited for may be meant to follow the lock, and an unread future would hide a
refusal. A thread is not refused after a loss either, because it may be a worker that later serves other code.
Only the transaction that it has begun under the lease stays refused.
For a lease without a block, the release ends the loans.

To record a failure after a loss, start the thread or task inside `unguarded()`.

If a borrower's transaction has written, the block still ends normally, and the release waits for it without
renewals. A transaction that has only read delays nothing, unless it has locked rows, streamed a result, or
called a volatile function. Each such read costs one more round trip, or two if it calls a function.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from .context_lease import ContextLease

_ended: weakref.WeakSet[ContextLease] = weakref.WeakSet()
_lost: weakref.WeakSet[ContextLease] = weakref.WeakSet()


class Loan(NamedTuple):
    lease: ContextLease
    is_task: bool

    def lasts(self) -> bool:
        return self.lease not in _ended or (self.is_task and self.lease in _lost)


def end_loans(lease: ContextLease) -> None:
    """Call it before the release, so that no borrower begins a transaction under a released token."""
    if lease._was_lost_in_use():
        refuse_tasks(lease)
    _ended.add(lease)


def refuse_tasks(lease: ContextLease) -> None:
    """Notes that the lease was lost. Sometimes only the release finds that out."""
    _lost.add(lease)


def has_ended_in_loss(lease: ContextLease) -> bool:
    return lease in _lost


@contextmanager
def lending_again(lease: ContextLease) -> Iterator[None]:
    """For a part of a request that runs after the block of its token, such as a streamed response."""
    _ended.discard(lease)
    try:
        yield
    finally:
        end_loans(lease)
