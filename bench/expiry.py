#!/usr/bin/env python3
"""Writes many keys that expire within a minute, and shows what they cost before, while and after they do.

Prints the memory of a server, the size of its folder, and the SETs per second of other clients.

    apt-get install redis-tools
    cargo build --profile dist && bench/expiry.py --keys 10000000
"""

import multiprocessing
import subprocess
import time

from support import Connection, argument_parser, eventually, info, pontoon_cluster, redis_benchmark

WRITERS = 4
KEYS_PER_BATCH = 20_000


def write(port, keys, first_expiry):
    for first in range(keys.start, keys.stop, KEYS_PER_BATCH):
        batch = range(first, min(first + KEYS_PER_BATCH, keys.stop))
        # Writing a key twice does no harm.
        eventually(lambda batch=batch: write_batch(Connection(port), batch, first_expiry))


def write_batch(connection, keys, first_expiry):
    line = b"SET session:%d %032d EXAT %d\r\n"
    connection.socket.sendall(b"".join(line % (key, key, first_expiry + key % 60) for key in keys))
    for _ in keys:
        connection.read()


def report(when, ports, folder):
    keys = int(Connection(ports[0]).call("DBSIZE"))
    memory = max(int(info(port, "memory")["used_memory_rss"]) for port in ports) >> 20
    disk = int(subprocess.check_output(["du", "-sm", folder]).split()[0]) // len(ports)
    [rate] = redis_benchmark(ports[0], ["SET", "other:__rand_int__", "v"], 300_000).values()
    print(f"| {when} | {keys:,} | {memory:,} | {disk:,} | {rate:,.0f} |", flush=True)


def measure(ports, folder, keys, seconds_left):
    print("| | keys | MiB of memory | MiB on disk | other `SET`s per second |\n| --- | --- | --- | --- | --- |")
    report("before", ports, folder)
    first_expiry = int(time.time()) + seconds_left
    bounds = [keys * number // WRITERS for number in range(WRITERS + 1)]
    parts = [(ports[number % 3], range(bounds[number], bounds[number + 1]), first_expiry) for number in range(WRITERS)]
    with multiprocessing.Pool(WRITERS) as pool:
        pool.starmap(write, parts)
    assert time.time() < first_expiry, "keys expire already: choose a larger --seconds-left"
    report("all keys written", ports, folder)
    for when, seconds in [("half of them expired", 30), ("all expired", 60), ("a minute later", 120)]:
        time.sleep(max(0, first_expiry + seconds - time.time()))
        report(when, ports, folder)


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--keys", type=int, default=10_000_000)
    arguments.add_argument("--seconds-left", type=int, default=300, help="time until the first key expires")
    options = arguments.parse_args()
    ports = [options.port + number for number in range(3)]
    with pontoon_cluster(options) as folder:
        measure(ports, folder, options.keys, options.seconds_left)


if __name__ == "__main__":
    main()
