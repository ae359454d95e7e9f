#!/usr/bin/env python3
"""Writes many keys that expire within a minute, and shows what they cost before, while and after they do.

Prints the memory of a server, the size of its folder, and the SETs per second of other clients.

With --fields, writes one hash whose fields all have the same deadline instead. Prints the other clients' SETs per second
before that deadline and while the servers remove the fields. Fails if the second figure is below half of the first.

    apt-get install redis-tools
    cargo build --profile dist && bench/expiry.py --keys 10000000
    bench/expiry.py --fields 1000000
"""

import multiprocessing
import statistics
import subprocess
import time

from support import Connection, argument_parser, eventually, info, pontoon_cluster, redis_benchmark

WRITERS = 4
KEYS_PER_BATCH = 20_000
FIELDS_PER_REQUEST = 1_000
ROUNDS_BEFORE = 5
REMOVAL_SECONDS_MAX = 1_800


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


def measure_fields(port, fields, seconds_left, requests):
    def rate():
        [rate] = redis_benchmark(port, ["SET", "other:__rand_int__", "v"], requests).values()
        return rate

    connection = eventually(lambda: Connection(port))
    deadline = int(time.time()) + seconds_left
    # This field keeps the hash alive. Otherwise the servers would free its pages without looking at the fields.
    eventually(lambda: connection.call("HSET", "leases", "stays", 1))
    for first in range(0, fields, FIELDS_PER_REQUEST):
        numbers = range(first, min(first + FIELDS_PER_REQUEST, fields))
        pairs = [word for number in numbers for word in (f"lease:{number}", number)]
        connection.call("HSETEX", "leases", "EXAT", deadline, "FIELDS", len(numbers), *pairs)
    rate()  # Creates the other clients' keys.
    before = statistics.median(rate() for _ in range(ROUNDS_BEFORE))
    assert time.time() < deadline, "the fields expire already: choose a larger --seconds-left"
    time.sleep(max(0, deadline - time.time()))
    rates = [rate()]
    while "subexpiry=0" not in info(port, "keyspace")["db0"]:
        assert time.time() < deadline + REMOVAL_SECONDS_MAX, "the servers don't remove the fields"
        rates.append(rate())
    seconds, during = time.time() - deadline, statistics.harmonic_mean(rates)
    assert int(connection.call("HLEN", "leases")) == 1
    print("| fields | `SET`s per second before | while they expire | ratio | slowest round | seconds until all are removed |")
    print("| --- | --- | --- | --- | --- | --- |")
    print(f"| {fields:,} | {before:,.0f} | {during:,.0f} | {during / before:.2f} | {min(rates) / before:.2f} | {seconds:.0f} |")
    assert during >= before / 2, "the other clients have lost more than half of their throughput"


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--keys", type=int, default=10_000_000)
    arguments.add_argument("--fields", type=int, help="fields of a hash that expire in place of the keys")
    arguments.add_argument("--requests", type=int, default=300_000, help="SETs in each round, with --fields")
    arguments.add_argument("--seconds-left", type=int, help="time until the first expiry: 60, and one more for each 15,000 keys")
    options = arguments.parse_args()
    ports = [options.port + number for number in range(3)]
    with pontoon_cluster(options) as folder:
        if options.fields:
            measure_fields(ports[0], options.fields, options.seconds_left or 60, options.requests)
        else:
            measure(ports, folder, options.keys, options.seconds_left or 60 + options.keys // 15_000)


if __name__ == "__main__":
    main()
