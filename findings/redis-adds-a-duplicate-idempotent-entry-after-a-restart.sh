#!/usr/bin/env bash
# Redis 8.8.0: an XADD with IDMP that is recognized as a duplicate adds nothing. But it's written to the append-only
# file as it came, with `*` for its id. If the idempotent id has expired by the time of a restart, loading the file adds
# the entry a second time. Seen:
#
#   before the restart: 1 entries
#   after the restart: 2 entries
#
# Needs micromamba.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
micromamba create --yes --quiet --prefix "$PWD/redis" --channel conda-forge redis-server=8.8.0 >/dev/null
call() { redis/bin/redis-cli -s socket "$@" 2>&1; }
start() {
    redis/bin/redis-server --port 0 --unixsocket socket --save '' --appendonly yes >/dev/null &
    for _ in {1..100}; do [ "$(call PING)" = PONG ] && break; sleep 0.1; done
}

start
{
    call XGROUP CREATE jobs workers 0 MKSTREAM
    call XCFGSET jobs IDMP-DURATION 5
    call XADD jobs IDMP shop order-17 '*' task print
    call BGREWRITEAOF
    for _ in {1..100}; do call INFO persistence | grep -q aof_rewrite_in_progress:0 && break; sleep 0.1; done
    call XADD jobs IDMP shop order-17 '*' task print
} >/dev/null
before=$(call XLEN jobs)
call SHUTDOWN
wait
sleep 7
start

seen="before the restart: $before entries"$'\n'"after the restart: $(call XLEN jobs) entries"
echo "$seen"
[ "$seen" = $'before the restart: 1 entries\nafter the restart: 2 entries' ]
