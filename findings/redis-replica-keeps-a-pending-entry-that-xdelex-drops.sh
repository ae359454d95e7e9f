#!/usr/bin/env bash
# Redis 8.8.0: XDELEX with DELREF drops a pending entry that was deleted from the stream before, but doesn't tell its
# replicas. So the entry is pending again after a failover. Seen:
#
#   master: 0 pending
#   replica: 1 pending
#
# Needs micromamba, and the port 26391.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
micromamba create --yes --quiet --prefix "$PWD/redis" --channel conda-forge redis-server=8.8.0 >/dev/null
redis/bin/redis-server --bind 127.0.0.1 --port 26391 --unixsocket master --save '' --repl-diskless-sync-delay 0 >/dev/null &
redis/bin/redis-server --port 0 --unixsocket replica --save '' --replicaof 127.0.0.1 26391 >/dev/null &
call() { redis/bin/redis-cli -s "$@" 2>&1; }
for _ in {1..200}; do call replica INFO replication | grep -q master_link_status:up && break; sleep 0.1; done

call master >/dev/null <<'END'
XGROUP CREATE jobs workers 0 MKSTREAM
XADD jobs 1-0 task print
XREADGROUP GROUP workers ann STREAMS jobs >
XDEL jobs 1-0
XDELEX jobs DELREF IDS 1 1-0
SET done 1
WAIT 1 10000
END

seen=$(for server in master replica; do echo "$server: $(call $server XPENDING jobs workers | sed -n 1p) pending"; done)
echo "$seen"
[ "$seen" = $'master: 0 pending\nreplica: 1 pending' ]
