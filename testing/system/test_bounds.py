"""Checks that memory and disk space stay bounded, and that a new server catches up with a busy cluster."""

import json
import os
import random

import pytest

from cluster import Connection, disk_bytes, eventually, run, running, store_megabytes, wait_for
from vectors import memory_bytes

pytestmark = pytest.mark.nightly

VALUE_BYTES = 100_000


def bench(port, *flags):
    return ["pontoon", "bench", "--servers", f"127.0.0.1:{port}", "--json", *flags]


def test_bounded_memory(new_cluster):
    """Runs a mixed load and clients that never read, with twenty times more data than memory."""
    cluster = new_cluster("--memory-bytes", "256MiB", "--request-timeout", "1m")
    cluster.start(1)
    port, megabytes, players = cluster.port + 1, 5000, 2_000_000
    store_megabytes(port, megabytes)
    for first in range(0, players, 1000):
        cluster.call(1, "ZADD", "board", *(word for number in range(first, first + 1000) for word in (number, f"player:{number:012}")))
    slow_readers = [Connection(port) for _ in range(30)]
    for reader in slow_readers:
        reader.socket.sendall(b"".join(b"GET preload-%d\r\n" % random.randrange(megabytes * 10) for _ in range(500)))
    connection = Connection(port)
    loads = (bench(port, "--op", op, "--keys", 10**6, "--seconds", 60) for op in ("put", "get"))
    with running(next(loads)) as writes, running(next(loads)):
        while writes.poll() is None:
            connection.call("GET", f"preload-{random.randrange(megabytes * 10)}")
            connection.call("ZINCRBY", "board", 1, f"player:{random.randrange(players):012}")
            connection.call("SCAN", 0, "COUNT", 1000)
    assert memory_bytes(cluster.processes[1].pid, "VmHWM") <= 320 << 20


@pytest.mark.parametrize("method", ["deleting", "expiring", "trimming"])
def test_disk_space(new_cluster, method):
    """Stores 3 GB, removes 90% of it, and waits for the disk space to be freed."""
    cluster, count = new_cluster(), 30_000
    cluster.start(1)
    eventually(lambda: cluster.call(1, "SET", "ready", 1))
    call, size = Connection(cluster.port + 1).call, lambda: disk_bytes(cluster.directory / "1/state")
    value = lambda: os.urandom(VALUE_BYTES // 2).hex()
    store = lambda number: call("SET", number, value())
    add, remove = {
        "deleting": (store, lambda number: call("DEL", number)),
        "expiring": (store, lambda number: call("PEXPIRE", number, 100)),
        "trimming": (lambda _: call("XADD", "stream", "*", "field", value()), lambda number: call("XTRIM", "stream", "MAXLEN", count - 1 - number)),
    }[method]
    for number in range(count):
        add(number)
    if method == "deleting":
        for number in range(6 * count):
            add(random.randrange(count))
            if number % 200 == 0:
                assert size() <= 2.5 * count * VALUE_BYTES, "overwritten values take too much space"
    for number in range(count * 9 // 10):
        remove(number)
    wait_for("80% of the space to be freed", lambda: size() <= count * VALUE_BYTES / 5, 120)


def test_join_under_load(new_cluster):
    """Adds a fourth server while clients write at half the maximum rate, with a log of only 4 MiB."""
    cluster = new_cluster("--snapshot-log-bytes", "4MiB")
    cluster.start(1)
    for server in (2, 3):
        cluster.join(server)
        # The next server may join through this one.
        cluster.info(server)
    cluster.await_voters()
    port = cluster.port + cluster.leader()
    store_megabytes(port, 2000)
    rate = int(json.loads(run(*bench(port, "--seconds", 5)))["operations_per_second"] / 2)
    with running(bench(port, "--rate", rate, "--seconds", 900)):
        applied = lambda server: int(cluster.info(server)["raft_applied_index"])
        cluster.join(4)
        # The new server is asked last, so it appears to be level once it's close behind.
        wait_for(f"server 4 to catch up at {rate:,} writes/s", lambda: min(map(applied, (1, 2, 3))) <= applied(4), 590, errors=())
    assert cluster.log(4).count("snapshot received") <= 1
