#!/usr/bin/env bash
# Redis 8.8.0: XREADGROUP ignores CLAIM for a stream with an explicit id, and then also for all streams behind that one,
# even if their id is `>`. So the order of the streams decides whether a pending entry is claimed. Seen:
#
#   STREAMS other jobs 0 >: 0 claimed
#   STREAMS jobs other > 0: 1 claimed
#
# Needs micromamba.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
micromamba create --yes --quiet --prefix "$PWD/redis" --channel conda-forge redis-server=8.8.0 >/dev/null
redis/bin/redis-server --port 0 --unixsocket socket --save '' >/dev/null &
for _ in {1..100}; do [ -S socket ] && break; sleep 0.1; done
call() { redis/bin/redis-cli -s socket "$@"; }

{
    call XGROUP CREATE other workers 0 MKSTREAM
    call XGROUP CREATE jobs workers 0 MKSTREAM
    call XADD jobs 1-0 task print
    call XREADGROUP GROUP workers ann STREAMS jobs '>'
} >/dev/null
claim() { echo "STREAMS $*: $(call XREADGROUP GROUP workers bob CLAIM 0 STREAMS "$@" | grep -cx 1-0) claimed"; }

seen=$(claim other jobs 0 '>' && claim jobs other '>' 0)
echo "$seen"
[ "$seen" = $'STREAMS other jobs 0 >: 0 claimed\nSTREAMS jobs other > 0: 1 claimed' ]
