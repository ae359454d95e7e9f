#!/usr/bin/env bash
# Redis 8.8.0 (also 7.0.15 and Valkey 9.1.0): with OVERFLOW SAT, BITFIELD SET stores a signed field's minimum for a
# value that is too low. But for the very lowest 64-bit values, it stores the field's maximum. Seen for i5:
#
#   -9223372036854775792: -16
#   -9223372036854775793: 15
#
# Needs micromamba.
set -euo pipefail
cd "$(mktemp -d)"
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$PWD"' EXIT
micromamba create --yes --quiet --prefix "$PWD/redis" --channel conda-forge redis-server=8.8.0 >/dev/null
redis/bin/redis-server --port 0 --unixsocket socket --save '' >/dev/null &
for _ in {1..100}; do [ -S socket ] && break; sleep 0.1; done

seen=$(for value in -9223372036854775792 -9223372036854775793; do
    echo "$value: $(redis/bin/redis-cli -s socket BITFIELD level OVERFLOW SAT SET i5 0 $value GET i5 0 | tail -1)"
done)
echo "$seen"
[ "$seen" = $'-9223372036854775792: -16\n-9223372036854775793: 15' ]
