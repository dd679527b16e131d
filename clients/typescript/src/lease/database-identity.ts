/**
 * Tells a lease's database from a logical replica. A replica that began as a copy has the same system
 * identifier, but another start time. A standby returns no row.
 *
 * Naming a catalog makes Pgpool-II send this query to where writes go.
 */
export const DATABASE_IDENTITY = `select extract(epoch from pg_postmaster_start_time()) || ' ' || datname
  from pg_catalog.pg_database where datname = current_database() and not pg_is_in_recovery()`
