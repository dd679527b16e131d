"""The leases of the `fencegate run` processes around this one. A job would wait for them forever."""

import os
import re
import weakref
from collections.abc import Callable, Mapping, Sequence

from .._lease.token import Token, is_token
from .own_grant import OwnGrant
from .service import AdoptedGrant, LockService

# fence/token/fence/token, the innermost last. Names and tokens contain no slash. The token of a scheduled
# job is followed by /once/MILLISECONDS.
LEASES_VARIABLE = "FENCEGATE_LEASES"


def outer_tokens(service: LockService, fences: Sequence[str], *, is_slot: bool) -> dict[str, str]:
    """Returns the tokens that are current in this database: the same name may be a fence in another one."""
    parts = os.environ.get(LEASES_VARIABLE, "").split("/")
    found: dict[str, str] = {}
    for fence, token in zip(parts[::2], map(Token, parts[1::2]), strict=False):
        if fence in fences and is_token(token) and service.is_current(fence, token):
            found = {fence: token} if is_slot else {**found, fence: token}
    return found


def covers_period(token: str, period: float) -> bool:
    """Returns whether the `fencegate run` with this token starts its job at most once in the period."""
    found = re.search(rf"/{token}/once/([0-9]+)(/|$)", os.environ.get(LEASES_VARIABLE, ""))
    return found is not None and int(found[1]) >= round(period * 1000)


class OuterGrant(AdoptedGrant):
    """Fences of `fencegate run`, and the rest of a lock's fences, which this process has acquired."""

    def __init__(
        self,
        service: LockService,
        tokens: Mapping[str, str],
        rest: OwnGrant | None,
        end_turn: Callable[[], None],
    ) -> None:
        """end_turn: lets the next thread of the job have the lock."""
        super().__init__(service.database)
        self._service = service
        self._tokens, self._rest, self._end_turn = tokens, rest, weakref.finalize(self, end_turn)
        self.fences = rest.fences if rest else ()

    def keep_for(self, lease: object) -> None:
        if self._rest:
            self._rest.limit = self.limit
            self._rest.keep_for(lease)

    def may_be_lost(self) -> bool:
        return super().may_be_lost() or bool(self._rest and self._rest.may_be_lost())

    def is_current(self, fence: str, token: str) -> bool:
        return self._service.is_current(fence, token)

    def renew_after_restart(self) -> bool:
        if self.store:
            self.store.await_renewal(self._tokens.items())
        return self._rest is None or self._rest.renew_after_restart()

    def release(self, *, failed: bool = False, unused: bool = False, may_be_in_use: bool = False) -> bool:
        self.lose()
        try:
            if self._rest and not self._rest.release(
                failed=failed, unused=unused, may_be_in_use=may_be_in_use
            ):
                return False
            return super().release()
        finally:
            self._end_turn()

    def release_later(self, *, failed: bool) -> None:
        if self._rest:
            self._rest.release_later(failed=failed)
