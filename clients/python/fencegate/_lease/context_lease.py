"""The part of a `Lease` that the context needs, so that it can keep leases without importing their class."""

from collections.abc import Mapping
from typing import Protocol


class ContextLease(Protocol):
    """A lease as blocks, loans and leaders see it. Only `Lease` implements this."""

    name: str

    @property
    def tokens(self) -> Mapping[str, str]: ...

    def _store(self) -> object:
        """The database that has the fences. The context only compares its identity."""

    def _is_own(self) -> bool: ...

    def _was_given_back(self) -> bool: ...

    def _was_lost_in_use(self) -> bool: ...
