#!/usr/bin/env python3
"""A server joins by snapshot, and its data then grows fourfold, at the real thresholds of the state store.

The snapshot is stored in tables of 64 MiB. Values that compress well make compactions aim for much smaller tables, so
they have to merge tables of very different sizes. The old server leaves after the join, so that every write depends on
the new one. Needs a release build.

    testing/system/growth.py --keys 2000000 --random-bytes 1000      # larger, and less compressible
"""

import os
import shutil
import time

from cluster import PATIENT, Cluster, Connection, argument_parser, print_header, print_row, wait_for

VALUE_BYTES = 4096
BATCH_KEYS = 500
# Each value is its part of the random bytes in ARGV[2], padded with zeros.
ADD = f"""local length = #ARGV[2] / {BATCH_KEYS}
for i = 0, {BATCH_KEYS - 1} do
    redis.call('SETRANGE', 'key:' .. ARGV[1] + i, {VALUE_BYTES} - length, ARGV[2]:sub(i * length + 1, (i + 1) * length))
end"""


def grow(cluster, server, first, end, random_bytes):
    """Adds keys, and prints a row about that. Fails if a write is refused or times out."""
    connection, began, longest = Connection(cluster.port + server), time.monotonic(), 0
    for number in range(first, end, BATCH_KEYS):
        sent = time.monotonic()
        connection.call("EVAL", ADD, 0, number, os.urandom(BATCH_KEYS * random_bytes))
        longest = max(longest, time.monotonic() - sent)
    assert int(connection.call("DBSIZE")) == end
    sizes = [f"{size / 1e9:.2f}" for size in (end * VALUE_BYTES, int(cluster.info(server)["raft_state_bytes"]))]
    print_row(server, f"{end:,}", *sizes, f"{time.monotonic() - began:.0f}", f"{longest:.1f}")


def main():
    parser = argument_parser(__doc__, port=18900)
    parser.add_argument("--keys", type=int, default=500_000, help="the number of keys in the snapshot")
    parser.add_argument("--random-bytes", type=int, default=48, help=f"the incompressible part of each value, from 1 to {VALUE_BYTES}")
    arguments = parser.parse_args()
    keys = arguments.keys // BATCH_KEYS * BATCH_KEYS
    with Cluster(arguments.pontoon, arguments.port, *PATIENT, "--memory-bytes", "256MiB") as cluster:
        cluster.start(1)
        cluster.run("wait")
        print_header("server", "keys", "values, GB", "on disk, GB", "seconds", "longest write, s")
        grow(cluster, 1, 0, keys, arguments.random_bytes)

        cluster.join(2)
        wait_for("the snapshot", lambda: "snapshot installed" in cluster.log(2), 1800)
        cluster.call(1, "PONTOON", "REMOVE", 1)
        cluster.leader(among=[2])
        wait_for("the removal", lambda: len(cluster.call(2, "PONTOON", "MEMBERS")) == 1)
        cluster.stop(1)
        shutil.rmtree(cluster.directory / "1")

        for factor in range(1, 4):
            grow(cluster, 2, factor * keys, (factor + 1) * keys, arguments.random_bytes)
        connection = Connection(cluster.port + 2)
        assert all(len(connection.call("GET", f"key:{number}")) == VALUE_BYTES for number in range(0, 4 * keys, 997))


main()
