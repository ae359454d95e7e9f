"""Compares Pontoon with Kvrocks on more data than memory. One server runs at a time, in a memory cgroup."""

import contextlib
import functools
import itertools
import json
import math
import os
import random
import select
import statistics
import time

from cgroup import MIB, Group
from cluster import TOOLS, Cluster, Connection, encode, eventually, progress, run
from pages import markdown
from rates import usage
from workloads import MILLION, Target

LIMIT_BYTES = 512 * MIB
KEYS, KEYS_PER_REQUEST, SAMPLED_KEYS = 2 * MILLION, 50, 1000
READERS, WRITERS = 64, 8
READ_SECONDS, REPLY_SECONDS_MAX = 5, 120
VALUE_BYTES, PIECE_BYTES, POOL_BYTES = 1000, 50, 64 * MIB
# Multiplying by this prime shuffles a range of numbers.
STRIDE = 2_654_435_761
KVROCKS = {
    "workers": 16,
    "rocksdb.write_options.sync": "yes",
    "rocksdb.compression": "lz4",
    "rocksdb.compression_start_level": 0,
    "rocksdb.enable_blob_files": "yes",
    "rocksdb.write_buffer_size": 32,
    "rocksdb.block_cache_size": LIMIT_BYTES // 8 // MIB,
    # By default, Kvrocks keeps old logs for its replicas.
    "rocksdb.wal_ttl_seconds": 0,
    "rocksdb.wal_size_limit_mb": 0,
}


def table(options):
    systems = options.builds | {"Kvrocks": None}
    runs = {name: [] for name in systems}
    pool()  # Generating the values must not count toward the first run.
    for _, (name, binary) in itertools.product(range(options.runs), systems.items()):
        progress(f"  {name}")
        with running(binary, options.port) as (target, directory):
            runs[name].append(measure(options, target, directory))
    rows = []
    for title in runs["Pontoon"][0]:
        combine = max if title.endswith("longest ms") else statistics.median
        row = {name: round(combine(figures[title] for figures in own), 2) for name, own in runs.items()}
        cells = {name: f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}" for name, figure in row.items()}
        rows.append({"": title, **cells, "Pontoon / Kvrocks": f"{row['Pontoon'] / row['Kvrocks']:.2f}" if row["Kvrocks"] else ""})
    note = "One run." if options.runs == 1 else f"Medians of {options.runs} runs, except that the longest request is the maximum."
    return f"{markdown(rows)}\n\n{note}"


@contextlib.contextmanager
def running(binary, port):
    """Runs Pontoon, or Kvrocks if `binary` is None. Yields the target and its data directory."""
    group = Group("disk", LIMIT_BYTES)
    try:
        with Cluster(binary, port) as cluster:
            directory = cluster.directory / "1"
            if binary:
                cluster.start(1, "--memory-bytes", LIMIT_BYTES // 2, preexec_fn=group.enter)
            else:
                settings = KVROCKS | {"port": port + 1, "dir": directory}
                flags = [word for name, setting in settings.items() for word in (f"--{name}", setting)]
                cluster.spawn("kvrocks", [TOOLS / "kvrocks/bin/kvrocks", *flags], preexec_fn=group.enter)
            eventually(lambda: Connection(port + 1).call("SET", "ready", 1))
            yield Target(port + 1, [child.pid for child in cluster.children]), directory
    finally:
        group.path.rmdir()


def measure(options, target, directory):
    """Loads the keys and reads them at random. Returns the figures by title."""
    count = max(1, round(KEYS * options.scale / KEYS_PER_REQUEST)) * KEYS_PER_REQUEST
    empty = settled_usage(target, options)
    seconds, longest = load(target, count)
    loaded = settled_usage(target, options)
    figures = {
        "bulk load, per second": count / seconds,
        "bulk load, µs": (loaded.cpu_us - empty.cpu_us) / count,
        "bulk load, KB written": (loaded.written_bytes - empty.written_bytes) / 1000 / count,
        "bulk load, MiB on disk": directory_mib(directory),
        "bulk load, longest ms": 1000 * longest,
    }
    seconds = 1 if options.short else options.seconds or READ_SECONDS
    flags = ["--op", "get", "--clients", READERS, "--inflight", 1, "--keys", count, "--seconds", seconds, "--json"]
    report = json.loads(run(options.pontoon, "bench", "--servers", f"127.0.0.1:{target.port}", *flags))
    assert not report["errors"] and not report["missing"], report
    rate, end, connection = report["operations_per_second"], usage(target), target.connect()
    for number in random.sample(range(count), min(count, SAMPLED_KEYS)):
        key, value = entry(number)
        assert connection.call("GET", key) == value, f"{key} has the wrong value"
    return figures | {
        "`GET`, per second": rate,
        "`GET`, µs": (end.cpu_us - loaded.cpu_us) / max(1, rate * seconds),
        "`GET`, KB read": (end.read_bytes - loaded.read_bytes) / 1000 / max(1, rate * seconds),
    }


def load(target, count):
    """Writes the keys in shuffled order. Returns the total time and the longest latency, in seconds."""
    connections = {connection.socket: connection for connection in (target.connect() for _ in range(WRITERS))}
    idle, sent_at, latencies, started = list(connections), {}, [], time.monotonic()

    def receive():
        ready, _, _ = select.select(list(sent_at), [], [], REPLY_SECONDS_MAX)
        assert ready, "the server is not responding"
        for socket in ready:
            connections[socket].read()
            latencies.append(time.monotonic() - sent_at.pop(socket))
        idle.extend(ready)

    for first in range(0, count, KEYS_PER_REQUEST):
        entries = (entry(number * STRIDE % count) for number in range(first, first + KEYS_PER_REQUEST))
        request = encode([b"MSET", *itertools.chain(*entries)])
        if not idle:
            receive()
        socket = idle.pop()
        sent_at[socket] = time.monotonic()
        socket.sendall(request)
    while sent_at:
        receive()
    return time.monotonic() - started, max(latencies)


def entry(number):
    start = number * STRIDE % POOL_BYTES
    return b"key:%012d" % number, pool()[start : start + VALUE_BYTES]


@functools.cache
def pool():
    """Returns bytes that compress to about half, because each random piece is repeated, as in RocksDB's db_bench."""
    generator = random.Random(1)
    return b"".join(generator.randbytes(PIECE_BYTES) * 2 for _ in range(0, POOL_BYTES + VALUE_BYTES, 2 * PIECE_BYTES))


def settled_usage(target, options):
    """Waits for flushes and compactions to finish, and returns the server's resource usage."""
    written = -math.inf
    while (current := usage(target)).written_bytes > written + 500_000:
        written = current.written_bytes
        time.sleep(0.1 if options.short else 1)
    return current


def directory_mib(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(f"{parent}/{name}")
    return total / MIB
