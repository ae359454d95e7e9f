#!/usr/bin/env python3
"""Sends the heaviest known requests to three servers, each in a control group with the Helm chart's limit.

The servers have their default settings, except for a long request timeout: otherwise they would refuse most of the
requests. Their caches are filled before each workload. After it, all servers are killed, and execute their logs again.
Prints the peaks of anonymous memory, and exits with 1 if the kernel has killed a server or a write has failed.
It needs root, and 20 GB on the disk.

    testing/system/memory.py --count 3 bits together     # only these workloads, with three requests each
"""

import contextlib
import os
import re
import socket
import sys
import threading
from pathlib import Path

from cluster import PEER, ROOT, SERVERS, Cluster, Connection, argument_parser, encode, eventually, print_header, print_row, progress

MIB = 1 << 20
# More than the state store's memory under the chart's limit.
FILLER_BYTES = 400 * MIB


def script(text):
    return lambda tag: [["EVAL", text, 0, tag]]


def loop(count, call, before=""):
    return script(f"{before} for i = 1, {count} do redis.call({call}) end")


def long_keys(tag):
    """One script would reach the limit on Lua's work first, so a transaction has two."""
    half = loop(2500, "'SET', ARGV[1] .. i .. key, 1, 'EX', 1000", "local key = ('k'):rep(60000)")
    return [["MULTI"], *half(f"{tag}a"), *half(f"{tag}b"), ["EXEC"]]


# A table of 40 MiB, and a reply of 79 MiB.
FULL_HEAP = "local heap = {} for i = 1, 40 do heap[i] = ('h'):rep(2^20) .. i end"
LARGE_REPLY = ["SRANDMEMBER", "set", -79]

# Each returns the requests of one write, with nearly the most memory that it may hold.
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


class Group:
    """A control group below that of this process, in either version of the interface."""

    def __init__(self, name, limit):
        own = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().split())
        self.is_first_version = "memory" in own
        parent = Path("/sys/fs/cgroup/memory" + own["memory"] if self.is_first_version else "/sys/fs/cgroup")
        self.path, self.peak = parent / f"pontoon-{os.getpid()}-{name}", 0
        self.path.mkdir()
        (self.path / ("memory.limit_in_bytes" if self.is_first_version else "memory.max")).write_text(str(limit))
        with contextlib.suppress(OSError):
            (self.path / ("memory.swappiness" if self.is_first_version else "memory.swap.max")).write_text("0")

    def enter(self):
        (self.path / "cgroup.procs").write_text("0")

    def figure(self, file, name):
        return int(dict(line.split() for line in (self.path / file).read_text().splitlines())[name])

    def sample(self):
        self.peak = max(self.peak, self.figure("memory.stat", "rss" if self.is_first_version else "anon"))

    def kills(self):
        return self.figure("memory.oom_control" if self.is_first_version else "memory.events", "oom_kill")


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
    """Starts clients that fill the server's other memory until `stop` is set. It may disconnect them."""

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


def run(options, name, groups):
    """Returns the number of executed writes, and the peaks in MiB before and after the restart."""
    peers = ",".join(f"127.0.0.1:{options.port + server + PEER}" for server in SERVERS)
    with Cluster(options.pontoon, options.port, "--peers", peers, "--request-timeout", "10m") as cluster:

        def start():
            for server, group in zip(SERVERS, groups):
                cluster.start(server, preexec_fn=group.enter)

        def probe(server, group):
            if group.kills():
                return
            assert cluster.processes[server].poll() is None, f"server {server} has stopped"
            cluster.call(server, "DEL", "none")

        def settle():
            """Waits until all servers have executed all writes."""
            for server, group in zip(SERVERS, groups):
                eventually(lambda: probe(server, group), 1800)

        start()
        settle()
        fill_caches(cluster)
        port, stop = options.port + cluster.leader(), threading.Event()
        Connection(port).call("SETRANGE", "value", 16 * MIB - 1, "x")
        Connection(port).call("SADD", "set", "m" * MIB)
        threads = disturb(port, stop) if name == "together" else []
        executed = send_writes(port, WRITES.get(name, WRITES["with-reply"]), options.count)
        stop.set()
        for thread in threads:
            thread.join()
        # The followers are still behind, and the leader's last write isn't in its files yet.
        for server in SERVERS:
            cluster.stop(server)
        peak = take_peak(groups)
        start()
        settle()
        return executed, peak, take_peak(groups)


def main():
    parser = argument_parser(__doc__, port=17400)
    parser.add_argument("--count", type=int, default=10, help="requests in a pipeline")
    parser.add_argument("workloads", nargs="*", default=[*WRITES, "together"])
    options = parser.parse_args()
    values = (ROOT / "packaging/helm/values.yaml").read_text()
    limit = int(re.search(r"limits: { memory: (\d+)Gi", values)[1]) << 30
    groups, stop = [Group(server, limit) for server in SERVERS], threading.Event()

    def watch():
        while not stop.wait(0.01):
            for group in groups:
                group.sample()

    watcher, failed = threading.Thread(target=watch), []
    watcher.start()
    try:
        print_header("workload", "executed", f"peak, of {limit // MIB:,} MiB", "in the replay")
        for name in options.workloads:
            executed, peak, replayed = run(options, name, groups)
            print_row(f"`{name}`", f"{executed} of {options.count}", f"{peak:,}", f"{replayed:,}")
            if any(group.kills() for group in groups):
                sys.exit("the kernel has killed a server")
            if executed < options.count:
                failed.append(name)
        if failed:
            sys.exit(f"some writes have failed, so these peaks may be too low: {', '.join(failed)}")
    finally:
        stop.set()
        watcher.join()
        for group in groups:
            group.path.rmdir()


if __name__ == "__main__":
    main()
