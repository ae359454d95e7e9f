#!/usr/bin/env python3
"""Measures a large sorted set on three Pontoon servers, and on one redis-server that fsyncs each write.

    apt-get install redis-server
    cargo build --profile dist && bench/leaderboard.py --members 10000000
"""

from support import argument_parser, both_systems, compare, info, redis_benchmark, store_leaderboard


def written_bytes(port):
    with open(f"/proc/{info(port, 'server')['process_id']}/io") as counters:
        return int(dict(line.split(":") for line in counters)["write_bytes"])


def measure(port, options):
    def rate(command):
        [per_second] = redis_benchmark(port, command.split(), options.requests, options.members).values()
        return per_second

    before = written_bytes(port)
    return {
        "`ZADD`s per second": rate("ZADD board __rand_int__ player:__rand_int__"),
        "`ZRANK`s per second": rate("ZRANK board player:__rand_int__"),
        "`ZRANGE 0 9` per second": rate("ZRANGE board 0 9"),
        "bytes that a server writes per `ZADD`": (written_bytes(port) - before) / options.requests,
        "MiB of memory of a server": int(info(port, "memory")["used_memory_rss"]) >> 20,
    }


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--members", type=int, default=10_000_000)
    arguments.add_argument("--requests", type=int, default=300_000)
    options = arguments.parse_args()
    with both_systems(options) as systems:
        for port in systems.values():
            store_leaderboard(port, options.members)
        compare(systems, 1, lambda port: measure(port, options))


if __name__ == "__main__":
    main()
