#!/usr/bin/env python3
"""Measures the tests of redis-benchmark, and typical commands of applications.

Runs them on three Pontoon servers, and on one redis-server that fsyncs each write.

Prints a table of requests per second: medians of rounds in which the systems take turns.

    apt-get install redis-server
    cargo build --profile dist && bench/commands.py --rounds 3
"""

import os

from support import Connection, argument_parser, both_systems, compare, redis_benchmark

TRANSACTIONS = 10_000

RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
TOKEN_BUCKET = """
local bucket = redis.call('HMGET', KEYS[1], 'tokens', 'time')
local now = tonumber(redis.call('TIME')[1])
local tokens = math.min(100, (tonumber(bucket[1]) or 100) + now - (tonumber(bucket[2]) or now))
if tokens < 1 then return 0 end
redis.call('HSET', KEYS[1], 'tokens', tokens - 1, 'time', now)
return 1"""


def commands(port):
    """The commands by name. Scripts must be known to the server."""
    release, bucket = (Connection(port).call("SCRIPT", "LOAD", script).decode() for script in (RELEASE, TOKEN_BUCKET))
    return {
        "`SET` with `EX`": ["SET", "page:__rand_int__", "x" * 256, "EX", "60"],
        "`INCR`": ["INCR", "counter:__rand_int__"],
        "`EVALSHA`: release a lock": ["EVALSHA", release, "1", "lock:__rand_int__", "owner"],
        "`EVALSHA`: take from a token bucket": ["EVALSHA", bucket, "1", "bucket:__rand_int__"],
    }


def measure(port, requests):
    rates = redis_benchmark(port, [], requests)
    for name, words in commands(port).items():
        [rates[name]] = redis_benchmark(port, words, requests).values()
    return {**rates, "`MULTI` with five commands, one client": measure_transactions(port)}


def measure_transactions(port):
    """Sends transactions of five commands on one connection, all at once. Returns their number per second."""
    words = ["MULTI", "INCR orders", "SET last v", "LPUSH recent v", "LTRIM recent 0 99", "GET orders", "EXEC"]
    text = "".join(f"{line}\r\n" for line in words) * TRANSACTIONS
    connection = Connection(port)
    started = os.times().elapsed
    connection.socket.sendall(text.encode())
    for _ in range(TRANSACTIONS * len(words)):
        connection.read()
    return TRANSACTIONS / (os.times().elapsed - started)


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--rounds", type=int, default=3)
    arguments.add_argument("--requests", type=int, default=200_000)
    options = arguments.parse_args()
    with both_systems(options) as systems:
        compare(systems, options.rounds, lambda port: measure(port, options.requests))


if __name__ == "__main__":
    main()
