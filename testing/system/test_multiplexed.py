"""Kills one of four shards under a single ioredis connection, which must get no errors for the other shards' keys.

The test first compares that connection's speed with one shard and with four.
"""

import json
import os
import statistics
import subprocess
import time

import pytest

from cluster import SERVERS, Connection, client_command, encode, print_header, print_row

# Each split's slot, and a server of the shard that splits. The last new shard has the last quarter.
SPLITS = [(8192, 1), (4096, 1), (12288, 4)]
# By this time, the first requests to the dead shard have timed out.
SETTLED_SECONDS = 5


def start(new_cluster, splits):
    cluster = new_cluster("--cluster-mode", "strict")
    cluster.bootstrap()
    for at, contact in splits:
        cluster.split([server + len(cluster.processes) for server in SERVERS], at, contact)
    cluster.start_proxy()
    return cluster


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
    """Runs multiplexed.js and returns its counts. Kills the victims as soon as it has connected."""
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


@pytest.mark.tools("node-clients")
@pytest.mark.nightly
def test_multiplexed(new_cluster):
    four = start(new_cluster, SPLITS)
    compare(start(new_cluster, []), four)
    # This is the last chance to compare the replicas of the shard that dies.
    four.check_replicas()
    kill_shard(four)
