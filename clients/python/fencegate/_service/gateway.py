"""Leases that a gateway grants, such as those of etcd. docs/clients/http.md has the rules."""

import functools
import os
import re
import secrets
import time
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ssl import SSLContext

from .._connection.connection import REQUEST_TIMEOUT
from .._connection.credential import Credential
from .._connection.http import Answer, Transport, parse_address, tls_context
from .._drivers import Secret
from .._errors import BadTime, Error, GatewayError, LockHeld, NoAnswer, NotSent, Skipped, logger
from .._lease.grant import State, Term
from .._lease.lease import Lease
from .._lease.token import Token, is_token
from .._rows.request import RowRequest, RowResponse, Send, fence_path
from .._threads import PerProcess, clock
from .database import Database
from .holder import Holder, holder_in_status
from .own_grant import OwnGrant
from .renewer import MAX_CONCURRENT_RENEWALS, renewal_timeout
from .rows import LEASE_IS_OVER, NEEDS_RENEWAL, RowExchange
from .service import LONGEST_SILENCE, Advice, LockService, ShareRequest
from .waiter import Waiter

# Of one request. Many proxies give up after a minute.
MAX_WAIT = 50.0
# A request that breaks off sooner was not ended by a proxy's timeout.
MIN_PROXY_TIMEOUT = 5.0
# The time for an answer, beside a long wait.
ANSWER_TIMEOUT = 30.0
FIRST_PAUSE, MAX_PAUSE = 0.05, 1.0

_HELD = ("lock-held", "lock-external")
_SECONDS = {"day": 86400, "h": 3600, "m": 60, "s": 1, "ms": 0.001}


class Gateway(LockService):
    disconnects_writers = True

    def __init__(
        self,
        database: Database | None,
        urls: str | Sequence[str],
        credential: Credential,
        trusted: str | os.PathLike[str] | SSLContext | None,
    ) -> None:
        super().__init__(database)
        addresses = [parse_address(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not addresses:
            raise ValueError("gateway must be a URL, or a non-empty list of URLs")
        needs_tls = trusted is not None or any(address.is_https for address in addresses)
        transport = functools.partial(
            Transport, addresses, credential, tls_context(trusted) if needs_tls else None
        )
        self._requests = requests = PerProcess(transport)
        # Only a renewal can tell a frozen gateway from a slow request, so the other requests follow it.
        self._renewals = PerProcess(
            lambda: transport(
                max_idle=MAX_CONCURRENT_RENEWALS, is_per_thread=True, on_timeout=requests.get().leave
            )
        )
        # Each gateway gets its chance, and one that closed an idle connection gets another.
        self._tries = len(addresses) + 1

    def close(self) -> None:
        self._requests.get().close()
        self._renewals.get().close()
        super().close()

    def has_lost_answer_since(self, time: float) -> bool:
        return self._requests.get().unanswered_at >= time

    def acquire(self, waiter: Waiter) -> OwnGrant:
        """In sorted order, so that two clients cannot wait for each other. After a failure it holds none."""
        grants: dict[str, OwnGrant] = {}
        renewer, fences = self.renewer.get(), sorted(waiter.fences)
        try:
            while len(grants) < len(fences):
                fence = fences[len(grants)]
                grants[fence] = self._acquire_one(waiter, fence)
                if len(fences) > 1:
                    renewer.add(grants[fence])
                if any(
                    grant.state is State.LOST for grant in grants.values()
                ):  # Lost during the wait for a later one.
                    self._give_back(grants)
        except BaseException:
            self._give_back(grants)
            raise
        for grant in grants.values():
            renewer.remove(grant)
        ordered = [grants[fence] for fence in waiter.fences]
        deadline, ttl = min(grant.deadline for grant in ordered), min(grant.ttl for grant in ordered)
        return OwnGrant(
            self,
            [grant.fences[0] for grant in ordered],
            [grant.tokens[0] for grant in ordered],
            ttl,
            deadline,
        )

    def holder(self, fence: str) -> Holder | None:
        return self._retry(lambda: self._request_holder(fence))

    def share(self, request: ShareRequest) -> Advice:
        slot, total, held, candidates, sits_out = request
        body = {"total": total, "held": held, "candidates": list(candidates), "sits_out": sits_out}
        return self._retry(lambda: self._request_advice(slot, body))

    def is_current(self, fence: str, token: str) -> bool:
        if self.database:
            return self.database.is_current(fence, token)
        return self._retry(lambda: self._request_check(fence, token))

    def _retry[Result](self, request: Callable[[], Result]) -> Result:
        for _ in range(self._tries - 1):
            with suppress(NoAnswer):
                return request()
        return request()

    def _request_check(self, fence: str, token: str) -> bool:
        transport = self._requests.get()
        answer = transport.request("POST", fence_path(fence, "check"), REQUEST_TIMEOUT, token=token)
        if answer.status == 403:  # A key that may only lock finds out by a renewal.
            return _renew(transport, fence, token, REQUEST_TIMEOUT) is not None
        if answer.problem in LEASE_IS_OVER:
            return False
        if answer.status >= 300 and answer.problem not in NEEDS_RENEWAL:
            raise answer.error()
        return True

    def _request_holder(self, fence: str) -> Holder | None:
        answer = self._requests.get().request("GET", fence_path(fence), REQUEST_TIMEOUT)
        if answer.problem == "fence-not-found":
            return None
        if answer.status != 200:
            raise answer.error()
        return holder_in_status(answer.body)

    def _request_advice(self, slot: str, body: Mapping[str, object]) -> Advice:
        answer = self._requests.get().request("POST", fence_path(slot, "share"), REQUEST_TIMEOUT, body=body)
        if answer.status != 200:
            raise answer.error()
        return Advice(answer.body["quota"], answer.body["free"])

    def row_reader(self) -> Send:
        def read(request: RowRequest) -> RowResponse:
            if request.is_write:
                raise TypeError("a write needs a lease: use lease.table in place of the client's table")
            return self.request_rows(None, request, {})

        return read

    def request_rows(
        self, lease: Lease | None, request: RowRequest, leases: Mapping[str, Lease]
    ) -> RowResponse:
        try:
            return RowExchange(self._requests.get(), lease, request, leases).run()
        except NoAnswer:
            self.failed_at = clock()
            raise

    def _give_back(self, grants: dict[str, OwnGrant]) -> None:
        while grants:
            grant = grants.popitem()[1]
            self.renewer.get().remove(grant)
            with suppress(Error):
                self.release(grant, unused=True)

    def _acquire_one(self, waiter: Waiter, fence: str) -> OwnGrant:
        while True:
            ask = functools.partial(self._ask, waiter, fence, Secret(secrets.token_hex(16)))
            try:
                grant = self._wait(waiter, ask)
            except BaseException as error:
                if waiter.is_cancelled or not isinstance(error, Error) or self.needs_undo(waiter, error):
                    self.undo(waiter, functools.partial(_ask_again, ask))
                raise
            if grant:
                return grant
            if waiter.remaining() == 0:
                raise waiter.lock_held()

    def _wait(
        self, waiter: Waiter, ask: Callable[[float], tuple[Answer, OwnGrant | None]]
    ) -> OwnGrant | None:
        """Repeats a request with one nonce. Returns None if the lease was over when it arrived."""
        failing_since, failures, pause, longest_wait = clock(), 0, FIRST_PAUSE, MAX_WAIT
        while not waiter.is_cancelled:
            wait, retry_after = min(waiter.remaining(), longest_wait), None
            # A request cannot be interrupted for a warning.
            wait = min(wait, waiter.time_until_warning())
            sent, grant = clock(), None
            try:
                answer, grant = ask(wait)
                if grant and self._is_fresh(grant):
                    return grant
                if grant and waiter.options.is_job:
                    # That is no reason to skip the job. Only this nonce passes the reservation of `once`.
                    raise NoAnswer("the lease ended before the job could begin")
                if grant:
                    return None
                retry_after = answer.retry_after
                if answer.problem not in _HELD:
                    raise _failure(waiter, answer)
                refusal = _refusal(waiter, answer)
                if waiter.remaining() == 0 or (isinstance(refusal, Skipped) and refusal.is_final):
                    raise refusal
                failures = 0
                if 0 < wait <= clock() - sent:  # The gateway has done the waiting.
                    continue
            except NoAnswer as error:
                if not grant and _may_be_proxy_timeout(error, took := clock() - sent, wait):
                    longest_wait, failures = took * 3 / 4, 0
                    continue
                failing_since, failures = failing_since if failures else clock(), failures + 1
                is_late = waiter.remaining() == 0 or clock() > failing_since + LONGEST_SILENCE
                if failures >= self._tries and is_late:
                    if waiter.outlasts(error):
                        continue
                    raise
                if failures == self._tries:
                    logger.warning("still asking for the lock %r: %s", ", ".join(waiter.fences), error)
            waiter.pause(pause if retry_after is None else retry_after)
            pause = min(2 * pause, MAX_PAUSE)
        raise waiter.lock_held()

    def _ask(self, waiter: Waiter, fence: str, nonce: str, wait: float) -> tuple[Answer, OwnGrant | None]:
        options = waiter.options
        durations = {"ttl": options.ttl, "wait": wait, "once": options.once}
        body: dict[str, object] = {
            name: round(value, 3) for name, value in durations.items() if value is not None
        }
        body |= {"label": waiter.label, "nonce": nonce} | ({"limit": options.limit} if options.limit else {})
        if options.once_for is not None:
            body["once_for"] = options.once_for
            body |= {"backfill": options.backfill, "exactly_once": options.exactly_once}
        sent, timeout = clock(), wait + min(wait + REQUEST_TIMEOUT, ANSWER_TIMEOUT)
        try:
            answer = self._requests.get().request(
                "POST", _path(fence), timeout, body=body, on_send=waiter.on_cancel
            )
        finally:
            waiter.on_cancel(None)
        if answer.status != 201:
            return answer, None
        token = Token(answer.body.get("token", ""))
        if not is_token(token):
            raise Error("the answer has no token: check the URL of the gateway")
        return answer, OwnGrant(self, [answer.body["fence"]], [token], *_term(answer, sent))

    def _is_fresh(self, grant: OwnGrant) -> bool:
        """The ttl counts from before the request. After a long wait, only a renewal tells that it lasts."""
        return not grant.is_due() or self.renewer.get().confirm(grant, REQUEST_TIMEOUT)

    def renew(self, grant: OwnGrant, timeout: float, *, in_background: bool) -> Term | None:
        terms = []
        for fence, token in zip(grant.fences, grant.tokens, strict=True):
            term = _renew(self._requests.get(), fence, token, timeout)
            if term is None:
                return None
            terms.append(term)
        return Term.shortest(terms)

    def concurrent_renewals(self, grant: OwnGrant) -> Sequence[Callable[[], Term | None]]:
        return [
            functools.partial(_renew, self._renewals.get(), fence, token, renewal_timeout([grant]))
            for fence, token in zip(grant.fences, grant.tokens, strict=True)
        ]

    def prepare_renewal_thread(self, timeout: float) -> bool:
        return self._renewals.get().connect_in_turn(timeout)

    def end_renewal_thread(self) -> None:
        self._renewals.get().close_own()

    def renew_after_restart(self, grant: OwnGrant) -> bool:
        """A gateway does not wait for a slow database, so its renewal may arrive there after its response."""
        is_renewed = super().renew_after_restart(grant)
        if is_renewed and self.database:
            with suppress(Exception):  # The write itself shows whether the database is back.
                self.database.await_renewal(zip(grant.fences, grant.tokens, strict=True))
        return is_renewed

    def release(
        self, grant: OwnGrant, *, failed: bool = False, unused: bool = False, at_exit: bool = False
    ) -> bool:
        was_held, failure = unused or at_exit or self._has_lasted(grant), None
        failed = failed or (grant.is_job and not was_held)
        # With an exit code, the gateway records the success before another client can get the lock.
        success = "?exit_code=0" if grant.is_job else ""
        query = "?unused=true" if unused else "?failed=true" if failed else success
        for fence, token in zip(grant.fences, grant.tokens, strict=True):
            try:
                answer = self._release_one(fence, token, query, 1 if at_exit else REQUEST_TIMEOUT)
                grant.run_succeeded, grant.run_reason = answer.run_succeeded, answer.run_reason
            except Error as error:
                failure = error
        if failure and was_held:
            raise failure
        return was_held

    def _has_lasted(self, grant: OwnGrant) -> bool:
        """A release succeeds with a stale token, too. Only a renewal tells whether the lease has lasted."""
        # A request that hangs has to leave time for another one: nothing else renews the lease any more.
        timeout = min(renewal_timeout([grant]), REQUEST_TIMEOUT)
        for _ in range(self._tries):
            with suppress(Error):
                return self.renew(grant, timeout, in_background=False) is not None
        return clock() < grant.deadline

    def _release_one(self, fence: str, token: str, query: str, timeout: float) -> Answer:
        failures = 0
        while True:
            try:
                answer = self._requests.get().request("DELETE", _path(fence) + query, timeout, token=token)
                if answer.status == 204 or answer.problem in LEASE_IS_OVER:
                    return answer
                raise answer.error()
            except NoAnswer:
                failures += 1
                if failures > self._tries:
                    raise
                time.sleep(FIRST_PAUSE * failures)


def _renew(transport: Transport, fence: str, token: str, timeout: float) -> Term | None:
    sent = clock()
    answer = transport.request("PUT", _path(fence), timeout, token=token)
    if answer.problem in LEASE_IS_OVER:
        return None
    if answer.status != 200:
        raise answer.error()
    return _term(answer, sent)


def _term(answer: Answer, sent: float) -> Term:
    """Reads a lease. Its ttl is a text such as `1m 30s`."""
    parts = re.findall(r"(\d+)([a-z]+)", str(answer.body.get("ttl")))
    ttl = sum(int(count) * _SECONDS.get(unit, 0) for count, unit in parts)
    if not ttl:
        raise Error("the answer has no ttl: check the URL of the gateway")
    return Term(ttl, sent + answer.body["expires_in_ms"] / 1000)


def _may_be_proxy_timeout(error: NoAnswer, took: float, wait: float) -> bool:
    is_from_gateway = isinstance(error, GatewayError) and error.problem is not None
    return MIN_PROXY_TIMEOUT <= took < wait and not (is_from_gateway or isinstance(error, NotSent))


def _ask_again(ask: Callable[[float], tuple[Answer, OwnGrant | None]]) -> OwnGrant | None:
    """Waits for a second, because the gateway may still be granting the abandoned request."""
    answer, grant = ask(1)
    if not grant and answer.problem not in _HELD:
        raise answer.error()
    return grant


def _refusal(waiter: Waiter, answer: Answer) -> LockHeld:
    detail = answer.body.get("detail")
    if not waiter.options.may_skip:
        return LockHeld(f"{waiter.lock_held()}: {detail}")
    return Skipped(str(detail), answer.body.get("skip_reason"), is_blocked=bool(answer.body.get("blocked")))


def _failure(waiter: Waiter, answer: Answer) -> Error:
    if answer.problem == "body-malformed" and waiter.options.once_for is not None:
        return BadTime(answer.error())
    return answer.error()


def _path(fence: str) -> str:
    return f"/v1/fences/{urllib.parse.quote(fence, safe='')}/lease"
