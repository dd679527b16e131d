"""Loads fixtures, also into protected tables."""

from typing import Any

from django.core.management.commands import loaddata
from django.db import connections, transaction

from ... import lift_protections


class Command(loaddata.Command):  # type: ignore[misc]
    def handle(self, *fixtures: str, **options: Any) -> Any:
        alias = options["database"]
        if connections[alias].vendor != "postgresql":
            return super().handle(*fixtures, **options)
        with transaction.atomic(alias):
            lift_protections(alias)
            return super().handle(*fixtures, **options)
