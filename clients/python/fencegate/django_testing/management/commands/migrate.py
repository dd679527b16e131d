"""Installs fencegate's schema before the application's migrations, which may call `protect`."""

from typing import Any

from django.core.management.commands import migrate
from django.db import connections

from ...._service.migration import read_schema


class Command(migrate.Command):  # type: ignore[misc]
    def handle(self, *arguments: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        if connection.vendor == "postgresql" and not (options["plan"] or options["check_unapplied"]):
            with connection.cursor() as cursor:
                cursor.execute(read_schema())
        super().handle(*arguments, **options)
