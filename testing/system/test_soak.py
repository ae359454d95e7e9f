"""Three servers with more data than memory take a steady load for half an hour, while one of them is replaced."""

import itertools
import math
import os
import random
import select
import statistics
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from cgroup import MIB, Group
from cluster import PEER, SERVERS, WAIT_SECONDS_MAX, Connection, disk_bytes, encode, progress, wait_for

# The memory of a server in the Helm chart.
LIMIT_BYTES = 2048 * MIB
# The large values take about 7 GB.
LARGE_VALUES, STRINGS, JOBS = 30_000, 500_000, 500_000
SECONDS, TOP_RATE_SECONDS, SESSION_SECONDS = 1800, 60, 30
CLIENTS, BULK_CLIENTS, BULK_ITEMS = 64, 8, 50
SAMPLES = 180
LATENCY_SECONDS_MAX = 1
# Disk usage has leveled off if the last sixth of the run needs at most this multiple of the sixth before.
GROWTH_MAX = 1.05
POOL_BYTES = 64 * MIB
# Multiplying by this prime shuffles a range of numbers.
STRIDE = 2_654_435_761


class Workload:
    """Generates requests as pairs of a command and a check of its reply. Each key always has the same value."""

    def __init__(self):
        # Each piece is repeated, so that the values compress to about half.
        self.pool = b"".join(os.urandom(50) * 2 for _ in range(0, POOL_BYTES + MIB, 100))

    def value(self, number, length=1000):
        start = number * STRIDE % POOL_BYTES
        return self.pool[start : start + length]

    def string(self, number):
        return f"key:{number}", self.value(number)

    def large(self, number):
        """Returns a key with a value of 16 KB to 1 MB."""
        return f"large:{number}", self.value(number, int(16_000 * 62.5 ** (number * STRIDE % 1000 / 1000)))

    def initial(self):
        for first in range(0, STRINGS, BULK_ITEMS):
            pairs = (self.string(number * STRIDE % STRINGS) for number in range(first, first + BULK_ITEMS))
            yield ["MSET", *itertools.chain(*pairs)], equals(b"OK")
        for first in range(0, JOBS, BULK_ITEMS):
            yield ["RPUSH", "queue", *map(self.value, range(first, first + BULK_ITEMS))], bytes.isdigit
        for number in range(LARGE_VALUES):
            yield put(*self.large(number))

    def steady(self):
        """Yields overwrites, reads, sessions that expire, and the jobs of a queue."""
        for turn in itertools.count():
            yield put(*self.string(random.randrange(STRINGS)))
            yield get(*self.string(random.randrange(STRINGS)))
            yield put(f"session:{turn}", self.value(turn), "EX", SESSION_SECONDS)
            yield ["RPUSH", "queue", self.value(turn)], bytes.isdigit
            yield ["LPOP", "queue"], lambda job: len(job) == len(self.value(0))
            if turn % 8 == 0:
                yield (put if turn % 80 else get)(*self.large(random.randrange(LARGE_VALUES)))


def equals(expected):
    return lambda reply: reply == expected


def put(*arguments):
    return ["SET", *arguments], equals(b"OK")


def get(key, value):
    return ["GET", key], equals(value)


def drive(port, requests, clients, seconds=math.inf, rate=None):
    """Sends requests until they or the seconds run out, and fails on any error. Returns their latencies.

    At a fixed rate, latency counts from the time when a request was due.
    """
    idle, pending, latencies, started = [Connection(port) for _ in range(clients)], {}, [], time.monotonic()

    def receive(timeout=None):
        ready, _, _ = select.select(list(pending), [], [], timeout or WAIT_SECONDS_MAX)
        assert ready or timeout, "the server is not responding"
        for connection, command, is_right, due in map(pending.pop, ready):
            assert is_right(connection.read()), f"wrong reply to {command[:2]}"
            latencies.append(time.monotonic() - due)
            idle.append(connection)

    for number, (command, is_right) in enumerate(requests):
        due = started + number / rate if rate else time.monotonic()
        if due >= started + seconds:
            break
        while (early := due - time.monotonic()) > 0:
            receive(early)
        if not idle:
            receive()
        connection = idle.pop()
        connection.socket.sendall(encode(command))
        pending[connection.socket] = connection, command, is_right, due
    while pending:
        receive()
    return latencies


def replace(cluster, server, group):
    """Replaces a server and its disk after a sixth of the run."""
    time.sleep(SECONDS / 6)
    member = cluster.info(server)["raft_node_id"].encode()
    cluster.stop(server)
    # Deleting gigabytes would stall the disk, which the other servers share only in this test.
    (cluster.directory / str(server)).rename(cluster.directory / "lost")
    cluster.start(server, "--join", ",".join(cluster.address(other, PEER) for other in cluster.servers()), preexec_fn=group.enter)
    cluster.await_voters(gone=member)


@pytest.mark.nightly
def test_steady_load(new_cluster, teardown):
    groups, workload = {server: Group(server, LIMIT_BYTES) for server in SERVERS}, Workload()
    for group in groups.values():
        teardown.callback(group.path.rmdir)
    cluster = new_cluster()
    for server in SERVERS:
        cluster.start_initial_member(server, preexec_fn=groups[server].enter)
    cluster.run("wait")
    drive(cluster.port + cluster.leader(), workload.initial(), BULK_CLIENTS)
    requests = workload.steady()
    rate = len(drive(cluster.port + cluster.leader(), requests, CLIENTS, TOP_RATE_SECONDS)) / TOP_RATE_SECONDS / 2

    leader, sizes = cluster.leader(), []
    term, follower = cluster.info(leader)["raft_term"], leader % len(SERVERS) + 1
    with ThreadPoolExecutor() as threads:
        load = threads.submit(drive, cluster.port + leader, requests, CLIENTS, SECONDS, rate)
        replacement = threads.submit(replace, cluster, follower, groups[follower])
        while wait([load], SECONDS / SAMPLES).not_done:
            if replacement.done():
                sizes.append(sum(disk_bytes(cluster.directory / str(server)) for server in SERVERS))
    longest, sixth = max(load.result()), SAMPLES // 6
    replacement.result()
    assert len(sizes) >= 2 * sixth, "the replacement took over half of the run"
    growth = statistics.mean(sizes[-sixth:]) / statistics.mean(sizes[-2 * sixth : -sixth])
    progress(f"{rate:,.0f} requests per second, the longest took {longest:.2f} s, and disk usage grew by a factor of {growth:.2f}")
    assert {cluster.info(server)["raft_term"] for server in SERVERS} == {term}, "there was an election"
    assert longest <= LATENCY_SECONDS_MAX
    assert growth <= GROWTH_MAX
    # The fixture can compare the digests only once the log stands still.
    wait_for("the sessions to expire", lambda: all(",expires=0," in cluster.info(server, "keyspace")["db0"] for server in SERVERS))
