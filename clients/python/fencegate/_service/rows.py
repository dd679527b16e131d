"""Sends a request for rows until it has a result, and decides what the caller may believe about a write.

All attempts of a write have one idempotency key, which the gateway looks up before it checks the token. So
once an attempt may have committed, two responses settle the outcome. A success means that the write has
happened once. A stale token means that it has not, and never will. Any other error tells only about its own
attempt.
"""

import math
import secrets
from collections.abc import Mapping
from typing import Any

from .._connection.http import Answer, Transport
from .._drivers import Secret
from .._errors import (
    UNKNOWN_OUTCOME_REMEDY,
    AlreadyCompleted,
    Error,
    GatewayError,
    LeaseLost,
    NoAnswer,
    NotSent,
    OutcomeUnknown,
)
from .._lease.lease import Lease
from .._lease.refusal_reasons import REASONS
from .._rows import values
from .._rows.request import RowRequest, RowResponse
from .._threads import clock

# Above the gateway's default for a write, and its time to cancel one.
ATTEMPT_TIMEOUT = 40.0
# For how long a request is retried after its first failure.
RETRY_TIMEOUT = 30.0
FIRST_PAUSE, MAX_PAUSE = 0.05, 1.0

LEASE_IS_OVER = ("lease-lost", *(reason.problem for reason in REASONS if reason.is_final))
NEEDS_RENEWAL = [reason.problem for reason in REASONS if not reason.is_final]


class RowExchange:
    def __init__(
        self, transport: Transport, lease: Lease | None, request: RowRequest, leases: Mapping[str, Lease]
    ) -> None:
        """lease: None only for a read without a token.

        leases: for a transaction, the lease of each fence whose token is in the body.
        """
        self._transport, self._lease, self._request = transport, lease, request
        self._by_fence = leases
        self._leases = (lease, *leases.values()) if lease else ()
        self._headers = dict(request.headers)
        if request.is_write:
            self._headers["Idempotency-Key"] = secrets.token_hex(16)
        self._credential: Secret | None = None
        # For each attempt that may have committed: whether it may also commit later.
        self._doubts: list[bool] = []

    def run(self) -> RowResponse:
        for lease in self._leases:
            if lease._was_given_back():
                raise lease._loss()
        try:
            return self._retry()
        except LeaseLost, AlreadyCompleted:
            raise
        except Error as error:
            if self._lease and self._doubts:
                raise self._outcome_unknown(self._lease, error) from error
            for lease in self._leases:
                if isinstance(error, NoAnswer) and lease.lost:
                    raise lease._loss() from error
            raise

    def _retry(self) -> RowResponse:
        give_up, pause = math.inf, FIRST_PAUSE
        # Once the lease may be lost, each gateway gets one more chance to tell the outcome.
        late_retries = self._transport.gateway_count
        while True:
            try:
                return self._attempt()
            except Error as error:
                give_up = min(give_up, clock() + RETRY_TIMEOUT)
                wait = max(pause, error.retry_after if isinstance(error, GatewayError) else 0)
                if late_retries == 0 or clock() + wait > give_up or not self._prepare_retry(error):
                    raise
                if self._request.abandoned.wait(wait):
                    raise
            pause = min(2 * pause, MAX_PAUSE)
            if any(lease._is_lost() for lease in self._leases):
                late_retries -= 1

    def _prepare_retry(self, error: Error) -> bool:
        """Returns whether another attempt may help."""
        if not isinstance(error, GatewayError) or error.problem is None:
            return isinstance(error, NoAnswer)
        if error.problem in NEEDS_RENEWAL and (lease := self._refused_lease(error.details)):
            lease._renew_after_restart()
            if lease._is_lost() and not self._doubts:
                raise lease._note_refusal(str(error)) from error
            return True
        return error.problem == "outcome-unknown" or error.details.get("retryable") is True

    def _attempt(self) -> RowResponse:
        answer = self._send()
        if answer.status < 300:
            try:
                value = None if answer.status == 204 else values.parse(answer.content)
            except ValueError:
                self._doubt()
                raise answer.error() from None
            return RowResponse(value, answer.headers)
        if answer.problem in LEASE_IS_OVER and (lease := self._refused_lease(answer.body)):
            raise lease._note_refusal(str(answer.body.get("detail")))
        if answer.problem == "already-completed":  # Like a stale token, this rules out all attempts.
            raise AlreadyCompleted(answer.body.get("detail"))
        if answer.problem == "outcome-unknown":
            self._doubt(may_still_commit=answer.body.get("may_still_commit") is not False)
        elif answer.problem == "idempotency-key-in-flight" or (answer.status >= 500 and not answer.problem):
            self._doubt()
        raise answer.error()

    def _refused_lease(self, problem: Mapping[str, Any]) -> Lease | None:
        """A refusal says nothing about the other leases of a transaction."""
        return self._by_fence.get(problem.get("fence", ""), self._lease)

    def _send(self) -> Answer:
        # An idempotency key belongs to one client. A new credential may name another, and write again.
        if not self._doubts:
            self._credential = self._transport.credential.read()
        request = self._request
        try:
            return self._transport.request(
                request.method,
                request.path,
                ATTEMPT_TIMEOUT,
                token=self._lease.tokens[request.fence] if self._lease and request.fence else None,
                body=request.body,
                headers=self._headers,
                credential=self._credential,
            )
        except NoAnswer as error:
            if not isinstance(error, NotSent):
                self._doubt()
            raise

    def _doubt(self, *, may_still_commit: bool = True) -> None:
        if self._request.is_write:
            self._doubts.append(may_still_commit)

    def _outcome_unknown(self, lease: Lease, cause: Error) -> OutcomeUnknown:
        remedy = UNKNOWN_OUTCOME_REMEDY if any(self._doubts) else "read the data to find out"
        if any(self._doubts) and not lease._is_own():
            remedy += ". Only the next `fencegate run` gets a new lease"
        error = OutcomeUnknown(
            f'a write under the lock "{lease.name}" may have happened: {remedy}. Repeating the call '
            f"could write twice, because each call has its own idempotency key ({cause})"
        )
        error.may_still_commit = any(self._doubts)
        return error
