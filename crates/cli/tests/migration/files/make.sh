#!/usr/bin/env bash
# Writes the RDB file of a version that the tests don't install: make.sh REDIS-SERVER FILE
# Older versions refuse some of these commands.
set -euo pipefail
directory=$(mktemp -d)
"$1" --port 0 --unixsocket "$directory/socket" --dir "$directory" --save '' --maxmemory-policy allkeys-lfu >/dev/null &
trap 'kill $!; wait; rm -r "$directory"' EXIT
for _ in {1..100}; do [ -S "$directory/socket" ] || sleep 0.1; done
long=$(printf 'x%.0s' {1..100})
redis-cli -s "$directory/socket" >/dev/null <<END
SET string $long PXAT 33177117420000
SET 7 -70000
RPUSH list a 1 -300
SADD numbers 1 70000
SADD set a
HSET hash f v
HSET wide f $long
ZADD sorted 1.5 a
ZADD long -inf $long
XADD stream 1-1 f v
XADD stream 2-2 f w
XGROUP CREATE stream g 0
XREADGROUP GROUP g c COUNT 1 STREAMS stream >
HPEXPIREAT hash 33177117420000 FIELDS 1 f
HPEXPIREAT wide 33177117420001 FIELDS 1 f
SELECT 15
SET last key
SAVE
END
cp "$directory/dump.rdb" "$2"
