"""A read sees the writes that are queued on another connection, directly and through proxies.

Slow syncs keep the writes queued for much longer than a request takes to arrive. But the news of a
queued write must reach the other servers within the gap between two packets, so they need the CPU at once.
"""

import socket
import statistics
import time

import pytest

from cluster import SERVERS, Cluster, Connection, encode, eventually

pytestmark = [pytest.mark.in_memory, pytest.mark.priority]

SYNC_MS = 50
# The time between two packets that must arrive in order.
GAP_SECONDS = 0.005
ROUNDS = 3
# A process that waits for a CPU can be overtaken on Redis too.
MISSED_SHARE_MAX = 0.1
# A read that waits for a write in vain takes this long.
WAIT_SECONDS = 0.25

# Each is held by a pending write of `hot`.
READS = [
    [("GET", "hot")],
    [("MGET", "hot", "other")],
    [("EVAL_RO", "return 1", 1, "hot")],
    [("MULTI",), ("GET", "hot"), ("EXEC",)],
    [("WATCH", "hot"), ("UNWATCH",)],
]


def connect(port: int) -> Connection:
    connection = Connection(port)
    connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.call("SET", "ready", "yes")
    return connection


def send(connection: Connection, *requests: tuple) -> None:
    connection.socket.sendall(b"".join(map(encode, requests)))
    time.sleep(GAP_SECONDS)


def start(new_cluster, route: str) -> tuple[Cluster, int, int]:
    """Returns a cluster, and the ports for a writer and a reader."""
    cluster = new_cluster("--fault-fsync-delay-ms", SYNC_MS)
    cluster.bootstrap()
    leader = cluster.leader()
    first, second = (cluster.port + server for server in SERVERS if server != leader)
    if route in {"followers", "to-leader"}:
        return cluster, first, second if route == "followers" else cluster.port + leader
    cluster.start_proxy("--force-auto-pipelining" if route == "shared" else "--no-auto-pipelining")
    other = cluster.port + 10
    cluster.spawn("other", [cluster.binary, "proxy", "--servers", cluster.addresses(), "--listen", f"127.0.0.1:{other}"])
    eventually(lambda: Connection(other).call("GET", "ready"))
    return cluster, cluster.port, cluster.port if route == "shared" else other


def misses(writer: Connection, reader: Connection, number: int, is_logged: bool) -> bool:
    """Sends writes in separate packets, and then reads the last one, perhaps behind a write of the reader's own."""
    for key in ["a", "b", "c"]:
        send(writer, ("SET", key, number))
    send(reader, *[("SET", "own", number)] * is_logged, ("GET", "c"))
    found = [reader.read() for _ in range(1 + is_logged)][-1]
    return found != str(number).encode()


@pytest.mark.parametrize("route", ["followers", "to-leader", "proxies", "shared"])
def test_writes_behind_a_read(new_cluster, route):
    _, writer_port, reader_port = start(new_cluster, route)
    other, writer, reader = connect(writer_port), connect(writer_port), connect(reader_port)
    missed = []
    for number, read in enumerate(READS * ROUNDS):
        send(other, ("SET", "hot", number))
        send(writer, *read)
        missed += [read] * misses(writer, reader, number, is_logged=number % 2 == 0)
        other.read()
        assert [writer.read() for _ in range(len(read) + 3)][-3:] == [b"OK"] * 3
    assert len(missed) <= MISSED_SHARE_MAX * len(READS) * ROUNDS, missed


def test_writes_behind_a_shared_write(new_cluster):
    cluster, port, _ = start(new_cluster, "shared")
    reader, missed, rounds = connect(port), 0, 10
    for number in range(rounds):
        writer = connect(port)
        shared = cluster.proxy_samples("pipelined_writes_total")
        while cluster.proxy_samples("pipelined_writes_total") == shared:
            writer.call("SET", "ready", "yes")
        send(writer, ("SET", "shared", number))
        missed += misses(writer, reader, number, is_logged=number % 2 == 0)
        assert [writer.read() for _ in range(4)] == [b"OK"] * 4
    assert missed <= MISSED_SHARE_MAX * rounds


@pytest.mark.parametrize("route", ["followers", "proxies"])
def test_stuck_writes_delay_nobody(new_cluster, route):
    """The writes are behind a blocking command, or behind replies that their client doesn't read."""
    _, writer_port, reader_port = start(new_cluster, route)
    reader, blocked, stalled = connect(reader_port), connect(writer_port), connect(writer_port)
    reader.call("SETRANGE", "page", 4 << 20, "x")
    send(blocked, ("GET", "k"), ("BLPOP", "jobs", 0))
    send(stalled, *[("GET", "page")] * 100)
    for writer in [blocked, stalled]:
        seconds = []
        for _ in range(11):
            send(writer, ("SET", "k", "v"))
            began = time.monotonic()
            assert reader.call("GET", "k") is None
            seconds.append(time.monotonic() - began)
        assert statistics.median(seconds) < WAIT_SECONDS / 2
