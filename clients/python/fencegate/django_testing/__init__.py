"""A Django app for test settings. It extends the commands with which Django prepares and empties a database.

`migrate` installs fencegate's schema, and `loaddata` and `flush` work on protected tables.
"""

from contextlib import closing

from django.db import DEFAULT_DB_ALIAS, connections

from .._lease.context import unguarded

__all__ = ["force_release", "lift_protections", "reset"]

# Unless the role requires a token, lifting a table in optional mode would only let stale writes pass.
_LIFT = """
    select fencegate.lift_protection(p.relation, 'fencegate.django_testing')
      from fencegate.present_protections() p join pg_class c on c.oid = p.relation
     where pg_has_role(c.relowner, 'usage')
       and (p.mode <> 'optional' or current_setting('fencegate.token', true) = 'required')"""


def force_release(name: str, using: str = DEFAULT_DB_ALIAS) -> None:
    """Takes a lock away from its holder. You can call it inside the lock."""
    _execute_separately(using, "select fencegate.force_release(%s)", name)


def reset(using: str = DEFAULT_DB_ALIAS) -> None:
    """Frees all locks, and makes every job due again."""
    _execute_separately(using, "select fencegate.reset_for_tests()")


def lift_protections(using: str = DEFAULT_DB_ALIAS) -> None:
    """Lets the open transaction write without a lock to the protected tables that your role owns."""
    if connections[using].get_autocommit():
        raise RuntimeError("the connection is in autocommit: call lift_protections inside atomic()")
    with connections[using].cursor() as cursor:
        cursor.execute(_LIFT)


def _execute_separately(alias: str, sql: str, *parameters: str) -> None:
    """Uses a new connection, because the test's own may be in a transaction, or under a lock."""
    with unguarded(), closing(connections[alias].copy()) as connection, connection.cursor() as cursor:
        cursor.execute(sql, parameters)
