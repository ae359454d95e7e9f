#!/usr/bin/env python3
"""Compares one connection through the proxy on one shard and on four. Then one of the four dies by `kill -9`.

The script fails if ioredis gets an error for a key of the other shards.

    cargo build --release && testing/system/multiplexed.py --pontoon target/release/pontoon
"""

import contextlib
import json
import os
import statistics
import subprocess
import time

from cluster import SERVERS, Cluster, Connection, argument_parser, client_command, encode, install, print_header, print_row

# Each split's slot, and a server of the shard that splits. The last new shard has the last quarter.
SPLITS = [(8192, 1), (4096, 1), (12288, 4)]
PORTS_PER_CLUSTER = 20
# The proxy's request timeout is over by then.
SETTLED_SECONDS = 5


@contextlib.contextmanager
def started(options, port, splits):
    with Cluster(options.pontoon, port, "--cluster-mode", "strict") as cluster:
        cluster.bootstrap()
        for at, contact in splits:
            cluster.split([server + len(cluster.processes) for server in SERVERS], at, contact)
        cluster.start_proxy()
        yield cluster


def pipeline_ms(cluster):
    connection, times = Connection(cluster.port), []
    for _ in range(21):
        requests = b"".join(encode(["SET", os.urandom(6).hex(), number]) for number in range(1000))
        began = time.monotonic()
        connection.socket.sendall(requests)
        assert connection.replies.read(5000) == b"+OK\r\n" * 1000
        times.append(1000 * (time.monotonic() - began))
    return statistics.median(times)


def ioredis(cluster, command, seconds, victims=()):
    """Returns the counts of multiplexed.js. The victims die when it begins."""
    words = client_command("node-clients", "multiplexed.js", cluster.port, command, seconds)
    with subprocess.Popen(["timeout", "120", *map(str, words)], stdout=subprocess.PIPE) as client:
        assert client.stdout.readline() == b"ready\n"
        for server in victims:
            cluster.stop(server)
        return json.load(client.stdout)


def total(quarters, name):
    return sum(second[name] for quarter in quarters for second in quarter)


def callers_ms(cluster, command, seconds=2):
    counts = ioredis(cluster, command, seconds)
    assert not total(counts, "errors")
    return seconds * 1e6 / total(counts, "calls")


def compare(one, four):
    loads = {"one pipeline of `SET`s": pipeline_ms}
    for command in ["set", "get", "multi"]:
        loads[f"ioredis with 100 callers, `{command.upper()}`"] = lambda cluster, command=command: callers_ms(cluster, command)
    print_header("ms for 1,000 calls", "one shard", "four shards", "four / one")
    for name, load in loads.items():
        few, many = map(statistics.median, zip(*[(load(one), load(four)) for _ in range(3)]))
        print_row(name, f"{few:.1f}", f"{many:.1f}", f"{many / few:.2f}")
    print()


def kill_shard(four):
    *others, dead = ioredis(four, "set", 2 * SETTLED_SECONDS, sorted(four.processes)[-len(SERVERS):])
    late = [quarter[SETTLED_SECONDS:] for quarter in others]
    longest = max(second["longest"] for quarter in late for second in quarter)
    print(f"With one shard dead, {total(others, 'errors')} of {total(others, 'calls'):,} `SET`s for the others failed.", end=" ")
    print(f"After {SETTLED_SECONDS} s, the longest took {longest:.0f} ms.")
    assert total([dead], "errors") and total(late, "calls") and not total(others, "errors")


def main():
    arguments = argument_parser(__doc__, port=18700)
    arguments.add_argument("--short", action="store_true", help="only the dead shard")
    options = arguments.parse_args()
    install("node-clients")
    with started(options, options.port, SPLITS) as four:
        if not options.short:
            with started(options, options.port + PORTS_PER_CLUSTER, []) as one:
                compare(one, four)
        kill_shard(four)


if __name__ == "__main__":
    main()
