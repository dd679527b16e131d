#!/bin/sh
# Two callers write to an ordinary table through a gateway, with curl alone. The first one stalls past its
# lease, the second one takes over, and the late write gets a 412.
#
#   psql "$DATABASE_URL" -f examples/curl/invoice.sql
#   fencegate serve --migrate --locks etcd://localhost:2379 --table example_curl_invoice:fence=billing &
#   examples/curl/takeover.sh
#
# With --locks zookeeper://localhost:2181 the tokens come from ZooKeeper, and nothing else changes.
set -eu
fence=${1:-http://127.0.0.1:7411}/v1/fences/billing
invoice=$fence/tables/example_curl_invoice/7

# Waits for the lease, and prints its token. The arguments are the caller's name and the TTL.
acquire() {
    curl --silent --show-error --fail "$fence/lease" -d '{"label":"'"$1"'","ttl":"'"$2"'","wait":"1m"}' |
        grep -Eo '[0-9]+-[0-9a-f]{32}'
}

# Pays invoice 7, and prints the status. The arguments are the caller's name and its token.
pay() {
    curl --silent --output /dev/null --write-out "$1 writes with token ${2%%-*}: %{http_code}\n" \
        -X PATCH "$invoice" -H "Fencing-Token: $2" -d '{"paid_by":"'"$1"'"}'
}

first=$(acquire first 4s)
pay first "$first"

echo "first stalls, and second waits for the lease"
second=$(acquire second 30s)
pay second "$second"

pay first "$first"
curl --silent --write-out '\n' "$invoice"
curl --silent -X DELETE "$fence/lease" -H "Fencing-Token: $second"
