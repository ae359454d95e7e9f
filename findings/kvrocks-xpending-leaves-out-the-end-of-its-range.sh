#!/usr/bin/env bash
# Kvrocks 2.14.0: the range of XPENDING excludes its end, unlike in Redis and unlike its own XRANGE. So a query for one
# id says that a pending entry isn't pending. Seen, with the range from 2-1 to 2-1:
#
#   Redis: XRANGE finds 1, XPENDING finds 1
#   Kvrocks: XRANGE finds 1, XPENDING finds 0
#
# Needs micromamba.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
micromamba create --yes --quiet --prefix "$PWD/kvrocks" --channel conda-forge kvrocks=2.14.0 >/dev/null
micromamba create --yes --quiet --prefix "$PWD/redis" --channel conda-forge redis-server=8.8.0 >/dev/null
redis/bin/redis-server --port 0 --unixsocket Redis --save '' >/dev/null &
kvrocks/bin/kvrocks --dir "$PWD/data" --unixsocket "$PWD/Kvrocks" --workers 1 >/dev/null &
for _ in {1..300}; do [ -S Redis ] && [ -S Kvrocks ] && break; sleep 0.1; done
call() { redis/bin/redis-cli -s "$server" "$@"; }

found() { call "$@" | grep -cx 2-1 || true; }
seen=$(for server in Redis Kvrocks; do
    {
        for id in 1-1 2-1 3-1; do call XADD jobs "$id" task print; done
        call XGROUP CREATE jobs workers 0
        call XREADGROUP GROUP workers ann STREAMS jobs '>'
    } >/dev/null
    echo "$server: XRANGE finds $(found XRANGE jobs 2-1 2-1), XPENDING finds $(found XPENDING jobs workers 2-1 2-1 10)"
done)
echo "$seen"
[ "$seen" = $'Redis: XRANGE finds 1, XPENDING finds 1\nKvrocks: XRANGE finds 1, XPENDING finds 0' ]
