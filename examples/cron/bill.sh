#!/bin/sh
# Writes today's bill exactly once. `fencegate run` passes the token on in PGOPTIONS, and the protected table
# accepts writes with the current one only.
#
#     psql "$DATABASE_URL" -c 'create table example_bill (day date primary key, host text not null)'
#     fencegate protect example_bill --fence nightly-billing
#     fencegate run nightly-billing --once-for "$(date -I)" --exactly-once -- ./bill.sh
set -eu

psql -X -q -v ON_ERROR_STOP=1 -v host="$(uname -n)" "$DATABASE_URL" <<'SQL'
begin;
insert into example_bill (day, host) values (current_date, :'host');
-- The day is done if and only if this transaction commits. \gset keeps the result out of cron's mail.
select fencegate.complete('nightly-billing', current_setting('fencegate.token')) \gset
commit;
SQL
