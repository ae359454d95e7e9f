"""The tables with more data than memory, next to Kvrocks. One server runs at a time, in a memory cgroup.

A workload yields rows: a title, and a figure. A title that comes several times gets the median.
"""

import collections
import contextlib
import functools
import itertools
import json
import math
import os
import pathlib
import random
import re
import signal
import statistics
import time

import traffic
from cluster import TOOLS, Cluster, Connection, encode, eventually, install, progress, run
from memory import MIB, Group
from pages import markdown
from rates import usage
from traffic import ITEMS_PER_REQUEST, OK, bulk, drive, get, half_writes, large_value, put, scattered, string, transactions, uniform, value, zipf
from workloads import MILLION, Target, sustain

LIMIT_BYTES = 512 * MIB
# The limit while a large collection is stored. Only the requests after a restart are measured.
ROOMY_BYTES = 4096 * MIB
CLIENTS, BULK_CLIENTS = 64, 8
SAMPLED_KEYS = 1000
READ_SECONDS = 5
SPACE_SECONDS_MAX = 300
KVROCKS = {
    "workers": 16,
    "rocksdb.write_options.sync": "yes",
    "rocksdb.compression": "lz4",
    "rocksdb.compression_start_level": 0,
    "rocksdb.enable_blob_files": "yes",
    "rocksdb.write_buffer_size": 32,
    # Otherwise it keeps old logs for its replicas.
    "rocksdb.wal_ttl_seconds": 0,
    "rocksdb.wal_size_limit_mb": 0,
}


def directory_mib(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.path.getsize(f"{parent}/{name}")
    return total / MIB


class Server:
    """Pontoon, or Kvrocks if the cluster has no program."""

    def __init__(self, options, cluster):
        self.options, self.cluster, self.port, self.directory = options, cluster, cluster.port + 1, cluster.directory / "1"

    @contextlib.contextmanager
    def running(self, limit=LIMIT_BYTES):
        """Runs the server, with none of its files in the page cache."""
        for path in filter(pathlib.Path.is_file, self.directory.rglob("*")):
            with open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        group = Group("disk", limit)
        if self.cluster.binary:
            self.cluster.start(1, "--memory-bytes", limit // 2, preexec_fn=group.enter)
        else:
            settings = KVROCKS | {"port": self.port, "dir": self.directory, "rocksdb.block_cache_size": limit // 8 // MIB}
            flags = [word for name, setting in settings.items() for word in (f"--{name}", setting)]
            self.cluster.processes[1] = self.cluster.spawn(1, [TOOLS / "kvrocks/bin/kvrocks", *flags], preexec_fn=group.enter)
        try:
            eventually(lambda: self.call("SET", "ready", 1))
            self.settle()
            yield
        finally:
            self.cluster.stop(1, signal.SIGTERM)
            group.path.rmdir()

    def call(self, *words):
        return Connection(self.port).call(*words)

    def scaled(self, count):
        return max(1, round(count * self.options.scale / ITEMS_PER_REQUEST)) * ITEMS_PER_REQUEST

    def seconds(self, seconds):
        return seconds * self.options.scale

    def usage(self):
        """Returns the CPU time in µs, and the KB written and read."""
        pid = self.cluster.processes[1].pid
        micros, written = usage(Target(self.port, [pid]))
        read = int(pathlib.Path(f"/proc/{pid}/io").read_text().partition("read_bytes:")[2].split()[0])
        return micros, written / 1000, read / 1000

    def settle(self):
        """Waits until flushes and compactions have ended."""
        before = -math.inf
        while (written := self.usage()[1]) > before + 500:
            before = written
            time.sleep(0.1 if self.options.short else 1)

    def store(self, requests):
        report = drive(self.port, requests, BULK_CLIENTS)
        assert not report.errors, report.errors
        self.settle()
        return report.seconds

    def check(self, request, count):
        """Reads a sample back."""
        report = drive(self.port, map(request, itertools.islice(uniform(count), min(count, SAMPLED_KEYS))), BULK_CLIENTS)
        assert not report.errors, report.errors

    def measure(self, title, figures, requests, items=1, seconds=math.inf, rate=None):
        """Yields these figures of a load, and its errors. Later compactions count. A request has this many items."""
        before = self.usage()
        report = drive(self.port, requests, CLIENTS if items == 1 else BULK_CLIENTS, self.seconds(seconds), rate)
        if "KB written" in figures:
            self.settle()
        count = (len(report.latencies) - report.errors.total()) * items
        used = [(end - start) / count for start, end in zip(before, self.usage())]
        known = dict(zip(["µs", "KB written", "KB read"], used))
        known |= {"per second": count / report.seconds, "MiB on disk": directory_mib(self.directory)}
        known |= {"p99 ms": report.latency_ms(0.99), "longest ms": report.latency_ms(1)}
        yield from ((f"{title}, {figure}", known[figure]) for figure in figures)
        yield ERRORS, report.errors.total()

    def measure_reads(self, title, generate, count):
        """Yields the figures of random reads. They need a native generator, because `drive` would limit their rate."""
        seconds = 1 if self.options.short else self.options.seconds or READ_SECONDS
        before = self.usage()
        rate = generate(self, count, seconds)
        micros, _, read = ((end - start) / max(1, rate * seconds) for start, end in zip(before, self.usage()))
        yield from zip((f"{title}, {figure}" for figure in READS), (rate, micros, read))


def gets(server, count, seconds):
    """Uses `pontoon bench`, which takes less time than `valkey-benchmark` to receive a large value."""
    flags = ["--op", "get", "--clients", CLIENTS, "--inflight", 1, "--keys", count, "--seconds", seconds, "--json"]
    report = json.loads(run(server.options.pontoon, "bench", "--servers", f"127.0.0.1:{server.port}", *flags))
    assert not report["errors"] and not report["missing"], report
    return report["operations_per_second"]


def hgets(server, count, seconds):
    return sustain(server.port, ["HGET hash field:__rand_int__"], CLIENTS, count, seconds)[0]


ERRORS = "errors in all runs"
WRITES = ["per second", "µs", "KB written"]
LOAD = [*WRITES, "MiB on disk", "longest ms"]
READS = ["per second", "µs", "KB read"]
LATENCY = ["p99 ms", "longest ms"]


def sets(numbers, value_of=value):
    return bulk([b"MSET"], lambda number: (b"key:%012d" % number, value_of(number)), numbers)


def pushes(count):
    return bulk([b"RPUSH", b"queue"], lambda number: [value(number)], range(count))


def strings(server):
    count = server.scaled(2 * MILLION)
    with server.running():
        yield from server.measure("bulk load", LOAD, sets(scattered(count)), ITEMS_PER_REQUEST)
        yield from server.measure_reads("`GET`", gets, count)
        server.check(get, count)


def queue(server):
    count = server.scaled(2 * MILLION)
    with server.running():
        yield from server.measure("bulk `RPUSH`", LOAD, pushes(count), ITEMS_PER_REQUEST)
        assert int(server.call("LLEN", "queue")) == count
        # The clients overtake each other, so the place of a request is unknown.
        firsts = {value(first): first for first in range(0, count, ITEMS_PER_REQUEST)}
        for start in random.choices(list(firsts.values()), k=SAMPLED_KEYS // ITEMS_PER_REQUEST):
            jobs = server.call("LRANGE", "queue", start, start + ITEMS_PER_REQUEST - 1)
            assert jobs == [value(firsts[jobs[0]] + number) for number in range(ITEMS_PER_REQUEST)]


def large(server):
    count = server.scaled(8e9 / traffic.LARGE_BYTES_MEAN)
    with server.running():
        rows = dict(server.measure("load", LOAD, (put(number, large_value) for number in scattered(count))))
        yield from rows.items()
        if not rows[ERRORS]:
            yield from server.measure_reads("`GET`", gets, count)
            server.check(lambda number: get(number, large_value), count)


def sessions(server):
    count, others, window = server.scaled(MILLION), server.scaled(200_000), 60
    with server.running():
        lasting = lambda number: [b"SET", b"key:%012d" % number, value(number), b"EX", 86_400]
        seconds = server.store(transactions(lasting, scattered(others), OK))
        empty_mib, start = directory_mib(server.directory / "state"), time.time() + 2 + 2 * seconds * count / others
        deadline_ms = lambda: int(1000 * (start + random.random() * server.seconds(window)))
        session = lambda number: [b"SET", b"session:%012d" % number, value(number), b"PXAT", deadline_ms()]
        assert not drive(server.port, transactions(session, scattered(count), OK), BULK_CLIENTS).errors
        assert server.options.short or time.time() < start + server.seconds(window) / 4, "many sessions expired during their load"
        time.sleep(max(0, start - time.time()))
        full_mib = directory_mib(server.directory / "state")
        yield from server.measure("2,000 requests per second", LATENCY, half_writes(uniform(others)), seconds=window, rate=2000)
        server.check(lambda number: (get(number, prefix=b"session")[0], b"$-1\r\n"), count)
        if server.cluster.binary and not server.options.short:
            waited = lambda: time.time() - start - server.seconds(window)
            is_back = lambda: directory_mib(server.directory / "state") <= empty_mib + (full_mib - empty_mib) / 4
            while not is_back() and waited() < SPACE_SECONDS_MAX:
                time.sleep(1)
            yield "seconds to reclaim 75% of their space", waited() if is_back() else math.inf


def large_hash(server):
    count = server.scaled(2 * MILLION)
    field = lambda number: (b"field:%012d" % number, value(number, 500))
    read = lambda number: (b"*3\r\n$4\r\nHGET\r\n$4\r\nhash\r\n$18\r\nfield:%012d\r\n" % number, string(value(number, 500)))
    with server.running(ROOMY_BYTES):
        server.store(bulk([b"HSET", b"hash"], field, scattered(count), 500))
    with server.running():
        drive(server.port, map(read, uniform(count)), CLIENTS, server.seconds(4))
        for _ in range(server.options.runs):
            yield from server.measure_reads("`HGET`", hgets, count)
        changed = lambda number: (field(number)[0], value(random.randrange(count), 500))
        for _ in range(server.options.runs):
            yield from server.measure("`HSET`", READS, bulk([b"HSET", b"hash"], changed, uniform(count), 1), seconds=3)


def sorted_set(server):
    count = server.scaled(4 * MILLION)
    member = lambda number: b"player:%016d" % number
    scores = [number * traffic.STRIDE % 10**9 for number in range(count)]
    # No member comes twice in a short time, so its last score is known.
    numbers = itertools.cycle(random.sample(range(count), count))

    def change(number):
        scores[number] = random.randrange(10**9)
        return scores[number], member(number)

    with server.running(ROOMY_BYTES):
        server.store(bulk([b"ZADD", b"board"], lambda number: (scores[number], member(number)), range(count), 500))
    with server.running():
        for title, figures, changes, items in [("bulk `ZADD`", [*LOAD, "KB read"], 400_000, ITEMS_PER_REQUEST), ("`ZADD`", READS, 10_000, 1)]:
            for _ in range(server.options.runs):
                requests = bulk([b"ZADD", b"board"], change, itertools.islice(numbers, server.scaled(changes)), items)
                yield from server.measure(title, figures, requests, items)
        for number in random.sample(range(count), min(count, SAMPLED_KEYS)):
            assert float(server.call("ZSCORE", "board", member(number))) == scores[number]


def overwrites(server):
    count, new_value = server.scaled(2 * MILLION), lambda number: value(number + 1)
    with server.running():
        server.store(sets(scattered(count)))
        yield from server.measure("strings: `GET`, Zipf", READS, map(get, zipf(count)), seconds=5)
        yield from server.measure("strings: half writes, Zipf", READS, half_writes(zipf(count)), seconds=5)
        yield from server.measure("strings: half writes, 3,000 per second", LATENCY, half_writes(uniform(count)), seconds=10, rate=3000)
        yield from server.measure("strings: bulk overwrite", LOAD, sets(scattered(count // 2), new_value), ITEMS_PER_REQUEST)
        server.check(lambda number: get(number, new_value), count // 2)


def large_overwrites(server):
    count = server.scaled(2e9 / traffic.LARGE_BYTES_MEAN)
    with server.running():
        server.store(put(number, large_value) for number in scattered(count))
        requests = half_writes(uniform(count), large_value)
        yield from server.measure("large values: half writes, 100 per second", LATENCY, requests, seconds=10, rate=100)
        requests = (put(number, large_value) for number in itertools.islice(uniform(count), 2 * count))
        yield from server.measure("large values: overwrite", LOAD, requests)
        server.check(lambda number: get(number, large_value), count)


def drain(server):
    count, job_bytes = server.scaled(2 * MILLION), len(string(value(0)))
    with server.running():
        server.store(pushes(count))
        turns = itertools.cycle([(encode(["RPUSH", "queue", value(0)]), None), (encode(["LPOP", "queue"]), job_bytes)])
        yield from server.measure("queue: 500 per second", LATENCY, turns, seconds=5, rate=500)
        pop = encode(["LPOP", "queue", ITEMS_PER_REQUEST]), len(encode([value(0)] * ITEMS_PER_REQUEST))
        yield from server.measure("queue: bulk `LPOP` of 99%", LOAD, itertools.repeat(pop, count * 99 // 100 // ITEMS_PER_REQUEST), ITEMS_PER_REQUEST)


def small_hashes(server):
    count = server.scaled(MILLION)
    fields = lambda number: [word for field in range(10) for word in (b"f%d" % field, value(number)[field * 90 :][:90])]
    read = lambda number: (encode([b"HGETALL", b"user:%d" % number]), encode(fields(number)))
    write = lambda number: (encode([b"HSET", b"user:%d" % number, *fields(number)[:2]]), None)
    with server.running():
        server.store(transactions(lambda number: [b"HSET", b"user:%d" % number, *fields(number)], scattered(count), b":10\r\n"))
        requests = (random.choice((read, write))(number) for number in uniform(count))
        yield from server.measure("small hashes: `HGETALL`, `HSET`", READS, requests, seconds=5)


def stream(server):
    count = server.scaled(MILLION)
    add = lambda number: [b"XADD", b"events", b"MAXLEN", count, b"1-*", b"job", value(number)]
    with server.running():
        # All ids then have the same length.
        first = server.call("XADD", "events", f"1-{10**9}", "job", "")
        requests = transactions(add, range(count * 3 // 2), len(string(first)))
        yield from server.measure("capped stream: bulk `XADD`", LOAD, requests, ITEMS_PER_REQUEST)
        assert int(server.call("XLEN", "events")) == count
        assert all(job in traffic.pool() for _, (_, job) in server.call("XRANGE", "events", "-", "+", "COUNT", 10))


def table(workloads, options):
    install("kvrocks")
    systems = options.builds | {"Kvrocks": None}
    figures = collections.defaultdict(lambda: collections.defaultdict(list))
    for workload in (workload for workload in workloads if re.search(options.only, workload.__name__)):
        # These take long to store, so they repeat their requests on the same data.
        runs = 1 if workload in (large_hash, sorted_set) else options.runs
        for _, (name, program) in itertools.product(range(runs), systems.items()):
            progress(f"  {workload.__name__}: {name}")
            with Cluster(program, options.port) as cluster:
                for title, figure in workload(Server(options, cluster)):
                    figures[title][name].append(figure)
    figures[ERRORS] = figures.pop(ERRORS)
    text = lambda figure: f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}"
    rows = []
    for title, by_system in figures.items():
        combine = sum if title == ERRORS else max if title.endswith("longest ms") else statistics.median
        row = {name: round(combine(some), 2) for name, some in by_system.items()}
        ratio = f"{row['Pontoon'] / row['Kvrocks']:.2f}" if row.get("Kvrocks") and "Pontoon" in row else ""
        rows.append({"": title, **{name: text(row[name]) if name in row else "" for name in systems}, "Pontoon / Kvrocks": ratio})
    runs = "One run." if options.runs == 1 else f"Medians of {options.runs} runs, except that the longest request is the maximum."
    return f"{markdown(rows)}\n\n{runs}"


WORKLOADS = {
    "disk-strings": [strings],
    "disk-queue": [queue],
    "disk-large": [large],
    "disk-sessions": [sessions],
    "disk-hash": [large_hash],
    "disk-sorted-set": [sorted_set],
    "disk-others": [overwrites, large_overwrites, drain, small_hashes, stream],
}
TABLES = {name: functools.partial(table, workloads) for name, workloads in WORKLOADS.items()}
