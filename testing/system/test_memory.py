"""Sends the heaviest known requests to three servers, each in a cgroup with the Helm chart's memory limit.

The servers have their default settings, except for a long request timeout: otherwise they would refuse most of the
requests. Their caches are filled before each workload. Afterward, all servers are killed and replay their logs.
The test fails if the kernel kills a server or a write fails. It prints the peak anonymous memory, and needs 20 GB of disk.
"""

import contextlib
import re
import socket
import threading

import pytest

from cgroup import MIB, Group
from cluster import PEER, PORT, ROOT, SERVERS, Connection, encode, eventually, print_header, print_row, progress
from connection_group import ConnectionGroup

PIPELINED_WRITES = 10
# More than the state store's memory under the chart's limit.
FILLER_BYTES = 400 * MIB


def script(text):
    return lambda tag: [["EVAL", text, 0, tag]]


def loop(count, call, before=""):
    return script(f"{before} for i = 1, {count} do redis.call({call}) end")


def long_keys(tag):
    """Uses two scripts in a transaction, because a single one would hit the Lua work limit first."""
    half = loop(2500, "'SET', ARGV[1] .. i .. key, 1, 'EX', 1000", "local key = ('k'):rep(60000)")
    return [["MULTI"], *half(f"{tag}a"), *half(f"{tag}b"), ["EXEC"]]


# A table of 40 MiB, and a reply of 79 MiB.
FULL_HEAP = "local heap = {} for i = 1, 40 do heap[i] = ('h'):rep(2^20) .. i end"
LARGE_REPLY = ["SRANDMEMBER", "set", -79]

# Each function returns the requests for one write that nearly exhausts its memory budget.
WRITES = {
    "bits": loop(27, "'SETBIT', ARGV[1] .. i, 134217727, 1"),
    "long-keys": long_keys,
    "zeros": lambda tag: [["MULTI"], *(["SETRANGE", f"{tag}{key}", 16777215, "x"] for key in range(28)), ["EXEC"]],
    "copies": loop(25, "'COPY', 'value', ARGV[1] .. i"),
    "heads": loop(110000, "'SET', ARGV[1] .. i, value", "local value = ('v'):rep(4090)"),
    "deadlines": loop(280000, "'SET', ARGV[1] .. i .. key, value, 'EX', 1000", "local key, value = ('k'):rep(220), ('v'):rep(200)"),
    "heap": script("local heap, text = {}, ('h'):rep(2^14 - 50) for i = 1, 30000 do heap[i] = text .. i redis.call('DEL', 'a', 'b', 'c') end"),
    "with-reply": lambda tag: [["MULTI"], LARGE_REPLY, *loop(26, "'SETBIT', ARGV[1] .. i, 134217727, 1", FULL_HEAP)(tag), ["EXEC"]],
}


@pytest.fixture
def groups():
    """A cgroup for each server, whose memory use is sampled in the background."""
    groups, stop = [Group(server, chart_limit()) for server in SERVERS], threading.Event()

    def watch():
        while not stop.wait(0.01):
            for group in groups:
                group.sample()

    watcher = threading.Thread(target=watch)
    watcher.start()
    yield groups
    stop.set()
    watcher.join()
    for group in groups:
        group.path.rmdir()


def chart_limit():
    return int(re.search(r"limits: { memory: (\d+)Gi", (ROOT / "packaging/helm/values.yaml").read_text())[1]) << 30


def take_peak(groups):
    """Returns the highest peak since the last call, in MiB."""
    peak = max(group.peak for group in groups)
    for group in groups:
        group.peak = 0
    return peak // MIB


def send_writes(port, write, count):
    """Sends the writes in one pipeline, and returns how many were executed."""
    connection, writes, executed = Connection(port), [write(f"{number}-") for number in range(count)], 0
    connection.socket.settimeout(900)
    connection.socket.sendall(b"".join(encode(request) for requests in writes for request in requests))
    for requests in writes:
        try:
            for _ in requests:
                connection.read()
            executed += 1
        except OSError as error:
            progress(f"  {error}")
    return executed


def fill_caches(cluster):
    """Fills each server's caches with records, blocks and whole long strings."""
    # These writes are small, because the records of a large one aren't cached.
    write = loop(1000, "'SET', 'filler' .. ARGV[1] .. i, value", "local value = ('v'):rep(4000)")
    count = FILLER_BYTES // (1000 * 4000)
    assert send_writes(cluster.port + cluster.leader(), write, count) == count
    strings = [f"string{number}" for number in range(32)]
    for key in strings:
        cluster.call(1, "SETRANGE", key, MIB - 1, "x")
    for server in SERVERS:
        cluster.call(server, "KEYS", "*none")
        cluster.call(server, "MGET", *strings)


def disturb(port, stop):
    """Starts clients that fill the server's remaining memory until `stop` is set. The server may disconnect them."""

    def repeat(request, reads):
        while not stop.wait(0.2):
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as client:
                client.sendall(request)
                if reads:
                    client.shutdown(socket.SHUT_WR)
                    while client.recv(MIB):
                        pass
                else:
                    stop.wait(3)

    write = encode(["SET", "other", b"v" * 16 * MIB])
    clients = [(request, True) for request in (write, encode(["MGET", *["value"] * 4]), encode(["EVAL_RO", FULL_HEAP, 0]))]
    clients += [(request, False) for request in (encode(LARGE_REPLY), write[:-9]) * 3]
    threads = [threading.Thread(target=repeat, args=client) for client in clients]
    for thread in threads:
        thread.start()
    return threads


@pytest.mark.release
@pytest.mark.parametrize("name", [*WRITES, "together"])
def test_memory(new_cluster, groups, name):
    peers = ",".join(f"127.0.0.1:{PORT + server + PEER}" for server in SERVERS)
    cluster = new_cluster("--peers", peers, "--request-timeout", "10m")

    def start():
        for server, group in zip(SERVERS, groups):
            cluster.start(server, preexec_fn=group.enter)

    def probe(server, group):
        assert not group.kills(), f"server {server} ran out of memory"
        assert cluster.processes[server].poll() is None, f"server {server} has stopped"
        cluster.call(server, "DEL", "none")

    def settle():
        """Waits until all servers have executed all writes."""
        for server, group in zip(SERVERS, groups):
            eventually(lambda: probe(server, group), 1800)

    start()
    settle()
    fill_caches(cluster)
    port, stop = cluster.port + cluster.leader(), threading.Event()
    Connection(port).call("SETRANGE", "value", 16 * MIB - 1, "x")
    Connection(port).call("SADD", "set", "m" * MIB)
    threads = disturb(port, stop) if name == "together" else []
    executed = send_writes(port, WRITES.get(name, WRITES["with-reply"]), PIPELINED_WRITES)
    stop.set()
    for thread in threads:
        thread.join()
    # The followers are still behind, and the leader's last write isn't in its files yet.
    for server in SERVERS:
        cluster.stop(server)
    peak = take_peak(groups)
    start()
    settle()
    print_header("workload", "executed", f"peak, of {chart_limit() // MIB:,} MiB", "in the replay")
    print_row(f"`{name}`", f"{executed} of {PIPELINED_WRITES}", f"{peak:,}", f"{take_peak(groups):,}")
    assert not any(group.kills() for group in groups), "a server ran out of memory"
    assert executed == PIPELINED_WRITES, "some writes failed, so the peaks may be too low"


def broadcast(count, size):
    def run(port, disrupt):
        subscribers, publisher = ConnectionGroup(port, 1000), Connection(port)
        subscribers.exchange(encode(["SUBSCRIBE", "news"]), b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n")
        texts = [str(number).encode().ljust(size, b"x") for number in range(count)]
        publisher.call("EVAL", "for _, text in ipairs(ARGV) do redis.call('PUBLISH', 'news', text) end", 0, *texts)
        subscribers.exchange(b"", b"".join(encode(["message", "news", text]) for text in texts), disrupt)

    return run


def uploads(size):
    def run(port, disrupt):
        request = ["EVAL", "redis.call('INCR', 'uploads') return redis.call('SET', 'page', ARGV[1])", 0, b"x" * size]
        ConnectionGroup(port, 400).exchange(encode(request), b"+OK\r\n", disrupt)
        assert Connection(port).call("GETDEL", "uploads") == b"400"

    return run


# Each broadcast nearly fills the backlog, and would take over 7 GB if every subscriber had a copy.
BURSTS = {
    "large-messages": broadcast(3, 2_500_000),
    "small-messages": broadcast(4000, 1800),
    "small-uploads": uploads(200_000),
    "large-uploads": uploads(1_000_000),
}


@pytest.mark.release
@pytest.mark.parametrize("route", ["direct", "proxy"])
@pytest.mark.parametrize("name", BURSTS)
def test_burst(new_cluster, groups, name, route):
    """Kills the leader during a burst. Direct clients use a follower, and proxied ones have to move."""
    cluster = new_cluster("--request-timeout", "1m")
    for server, group in zip(SERVERS, groups):
        cluster.start_initial_member(server, preexec_fn=group.enter)
    cluster.run("wait")
    leader = cluster.leader()
    if route == "proxy":
        cluster.start_proxy("--wait-for-majority")
    BURSTS[name](cluster.port + (0 if route == "proxy" else leader % 3 + 1), lambda: cluster.stop(leader))
    evictions = sum(int(cluster.info(server, "stats")["evicted_clients"]) for server in cluster.servers())
    print_header("burst", "route", f"peak, of {chart_limit() // MIB:,} MiB")
    print_row(f"`{name}`", route, f"{take_peak(groups):,}")
    assert not any(group.kills() for group in groups), "a server ran out of memory"
    assert evictions == 0
