#!/usr/bin/env bash
# Kvrocks 2.14.0: a consumer group that begins at 0 counts one entry too few as read. So XINFO GROUPS reports a lag of 1
# although the group has read the whole stream. Seen, after three entries:
#
#   Redis: entries-read 3 lag 0
#   Kvrocks: entries-read 2 lag 1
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

seen=$(for server in Redis Kvrocks; do
    {
        for id in 1-1 2-1 3-1; do call XADD jobs "$id" task print; done
        call XGROUP CREATE jobs workers 0
        call XREADGROUP GROUP workers ann STREAMS jobs '>'
    } >/dev/null
    echo "$server: $(call XINFO GROUPS jobs | tail -4 | xargs)"
done)
echo "$seen"
[ "$seen" = $'Redis: entries-read 3 lag 0\nKvrocks: entries-read 2 lag 1' ]
