"""Which schema the client needs."""

from .._errors import OldSchema

# The oldest `fencegate.revision()` that has all that this client uses. The shipped script may be newer.
MIN_SCHEMA_REVISION = 77

# For the application's connections. It reads the function, because a failed call would abort a transaction.
HAS_MIN_REVISION = f"""select 1 from pg_catalog.pg_proc
    where pronamespace = to_regnamespace('fencegate') and proname = 'revision'
      and substring(prosrc from '[0-9]+')::numeric >= {MIN_SCHEMA_REVISION}"""


def old_schema() -> OldSchema:
    cause = "the database lacks fencegate's functions, or has old ones"
    return OldSchema(f"{cause}: run `python -m fencegate migrate`")
