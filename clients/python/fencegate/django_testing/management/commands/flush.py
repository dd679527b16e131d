"""Empties the database after a TransactionTestCase, including protected tables, locks and finished jobs."""

from typing import Any

from django.core.management.commands import flush
from django.db import connections, transaction

from ... import lift_protections, reset


class Command(flush.Command):  # type: ignore[misc]
    def handle(self, **options: Any) -> Any:
        alias = options["database"]
        # Tests are never interactive, and a user may still answer "no".
        if options["interactive"] or connections[alias].vendor != "postgresql":
            return super().handle(**options)
        reset(alias)
        with transaction.atomic(alias):
            lift_protections(alias)
            return super().handle(**options)
