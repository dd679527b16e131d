#!/bin/sh
# Makes the mistakes of docs/operations/troubleshooting.md, and prints the errors. Nothing listens at
# $NO_SERVER.
exec 2>&1
sql() { psql -X -q -A -t "$DATABASE_URL" "$@"; }
lease() { fencegate lease "$@" --store "$DATABASE_URL"; }
run() { fencegate run --store "$DATABASE_URL" "$@"; }

# These retry for seconds, so they run beside the others.
fencegate status --store "postgres://app@$NO_SERVER/app" >no-database 2>&1 &
fencegate status --gateway "http://$NO_SERVER" >no-gateway 2>&1 &

sql -c 'create database empty' -c 'create role app login'
sql -c '\connect empty' -c "select fencegate.acquire('billing')"
sql -c 'set role app' -c "select fencegate.acquire('billing')"
sql -c '\connect empty' -c 'revoke select on pg_settings from public'
fencegate status --store "postgres://app@$(echo "${DATABASE_URL%/*}" | cut -d@ -f2)/empty"

stale=$(lease acquire billing --ttl 10m)
lease release billing --force
lease renew billing --token "$stale"
sql -c "begin; select fencegate.enter('billing', '$stale')"
run billing -- sh -c "fencegate lease release billing --force --store $DATABASE_URL; exec sleep 600"

# Node.js has the same message, which clients/typescript/test/lock.test.ts checks.
"$PYTHON" -B - <<'END'
import os, fencegate
with fencegate.Client(os.environ["DATABASE_URL"]).lock("billing"):
    os.system('fencegate lease release billing --force --store "$DATABASE_URL"')
END

run hourly --once 1h -- true
run hourly --wait 0s -- true

run nightly --once-for 2026-01-02 -- true
run nightly --once-for 2026-01-02 -- true

# The lease is released by force while its holder has a transaction open.
token=$(lease acquire billing --ttl 10m)
sql -c begin -c "select fencegate.enter('billing', '$token')" \
    -c "\\! fencegate lease release billing --force --store $DATABASE_URL" -c commit

sql -c "select fencegate.protect('invoice', fence => 'billing')" -c 'delete from invoice'

fence=$FENCEGATE_GATEWAY/v1/fences/billing
curl -s -w '\n' -X PATCH "$fence/tables/invoice/7" -d '{}'

# Postgres reloads its rules in the background.
rules=$(sql -c 'show hba_file')
sql -c "copy (values ('host all app all password'), ('host all all all trust')) to '$rules'"
sql -c 'select pg_reload_conf()'
for _ in $(seq 100); do
    fencegate status --store "postgres://app:wrong@${DATABASE_URL#*@}" 2>&1 | grep password && break
    sleep 0.1
done

wait
cat no-database no-gateway
