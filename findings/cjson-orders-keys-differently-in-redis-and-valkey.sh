#!/usr/bin/env bash
# Redis 8.8.0 and Valkey 9.1.0 hash Lua strings differently, so cjson.encode writes the keys of the same table in a
# different order. A script that identifies a job by its encoded form finds it in Redis, but no longer finds the member
# that Redis wrote once the data has moved to Valkey. Seen, with the result of SISMEMBER:
#
#   redis: {"id":7,"attempts":1,"queue":"mail"} 1
#   valkey: {"id":7,"queue":"mail","attempts":1} 0
#
# Needs micromamba.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
for package in redis-server=8.8.0 valkey-server=9.1.0; do
    name=${package%-*}
    micromamba create --yes --quiet --prefix "$PWD/$name" --channel conda-forge "$package" >/dev/null
    "$name/bin/$name-server" --port 0 --unixsocket "$name.socket" --save '' >/dev/null &
    for _ in {1..100}; do [ -S "$name.socket" ] && break; sleep 0.1; done
done
call() { redis/bin/redis-cli -s "$1.socket" "${@:2}"; }

job="cjson.encode({id = 7, queue = 'mail', attempts = 1})"
member=$(call redis EVAL "return $job" 0)
seen=$(for name in redis valkey; do
    call $name SADD jobs "$member" >/dev/null
    echo "$name: $(call $name EVAL "return $job .. ' ' .. redis.call('SISMEMBER', KEYS[1], $job)" 1 jobs)"
done)
echo "$seen"
[ "$seen" = 'redis: {"id":7,"attempts":1,"queue":"mail"} 1
valkey: {"id":7,"queue":"mail","attempts":1} 0' ]
