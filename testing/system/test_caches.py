"""Tests per-database size limits and eviction."""

import collections
import contextlib
import itertools
import os
import random
import shutil
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import PATIENT, PORT, SERVERS, Cluster, Connection, Programs, client_command, disk_bytes, eventually, info
from cluster import print_header, print_row, run, run_client, wait_for

pytestmark = [pytest.mark.nightly, pytest.mark.in_memory, pytest.mark.tools("redis", "python-applications", "node-applications")]

MIB = 1 << 20
# The number of the database that evicts.
CACHE = 1
# The amount by which an evicting database of up to 256 MiB may exceed its limit.
HEADROOM_BYTES = 64 * MIB
# The size of a key in addition to its name and value.
OVERHEAD_BYTES = 64


class Cache(Connection):
    """A connection to the evicting database."""

    def __init__(self, port):
        super().__init__(port)
        self.call("SELECT", CACHE)

    def limit(self, bytes_max):
        self.call("CONFIG", "SET", f"db{CACHE}-bytes-max", bytes_max, f"db{CACHE}-eviction", "allkeys")

    def size(self):
        for line in self.call("INFO", "databases").decode().split():
            if line.startswith(f"bytes_db{CACHE}:"):
                return int(line.split(":")[1])
        return 0

    def set_new_keys(self, count, value_bytes):
        """Sends one pipeline of SETs with incompressible values. Returns how often each error code occurred."""
        request = b"*3\r\n$3\r\nSET\r\n$16\r\n%%s\r\n$%d\r\n%%s\r\n" % value_bytes
        data = os.urandom(count * value_bytes)
        self.socket.sendall(b"".join(request % (data[at : at + 16], data[at : at + value_bytes]) for at in range(0, len(data), value_bytes)))
        replies = (self.replies.readline() for _ in range(count))
        return collections.Counter(reply.partition(b" ")[0].decode() for reply in replies if reply != b"+OK\r\n")


@contextlib.contextmanager
def single_server(pontoon, *flags):
    with Cluster(pontoon, PORT, *PATIENT, *flags) as cluster:
        cluster.start(1)
        cluster.run("wait")
        yield cluster


def check_replicas(cluster):
    """Compares the servers' digests. Then stops one server and verifies its data, including the recorded sizes."""
    cluster.check_replicas()
    cluster.stop(1)
    run(cluster.binary, "verify", cluster.directory / "1")


def test_neighbors(new_cluster):
    """Django caches ten times its limit next to BullMQ and RQ, while the leader is killed."""
    limit = 128 * MIB
    cluster = new_cluster(*PATIENT, "--snapshot-log-bytes", "32MiB", "--store-bytes", "128MiB")
    cluster.bootstrap()
    cluster.start_proxy("--request-timeout", "60s")
    cache, done = Cache(cluster.port), cluster.directory / "done"
    cache.limit(limit)
    environment = {**os.environ, "PONTOON_CI_UNTIL": str(done), "PONTOON_CI_PAUSE": "0.1"}
    clients = {}

    def start(tool, script, *arguments):
        clients[script] = cluster.spawn(script, client_command(tool, script, cluster.port, *arguments), env=environment)
        return clients[script]

    start("node-applications", "bullmq_until.js")
    start("python-applications", "rq_jobs.py")
    wait_for("finished jobs", lambda: Connection(cluster.port).call("EXISTS", "bull:jobs:completed", "rq:finished:jobs") == b"2")
    writer = start("python-applications", "django_pages.py", 10 * limit)
    evicted_keys = lambda server: int(cluster.info(server, "stats")["evicted_keys"])
    wait_for("an eviction", lambda: evicted_keys(1))
    assert all(client.poll() is None for client in clients.values()), "a client exited before the failover"
    leader = cluster.leader()
    survivor = leader % len(SERVERS) + 1
    cluster.stop(leader)
    cluster.leader()
    cluster.start_initial_member(leader)

    samples = []
    while writer.poll() is None:
        samples.append((evicted_keys(survivor), disk_bytes(cluster.directory / str(survivor))))
        time.sleep(0.2)
    done.touch()
    for script, client in clients.items():
        assert client.wait(600) == 0, f"{script} has failed"
        print(cluster.log(script).strip())
    wait_for("the cache to fit", lambda: limit * 0.9 <= cache.size() <= limit)

    peaks = [max((size for keys, size in samples if keys <= samples[-1][0] * third / 3), default=0) for third in (1, 2, 3)]
    print(f"Peak disk usage after each third of the evictions: {[peak // MIB for peak in peaks]} MiB, for a limit of {limit // MIB} MiB")
    assert peaks[2] <= 3 * limit + 256 * MIB, "the disk usage is too high"
    # The last third writes three times the limit.
    assert peaks[2] - peaks[1] <= limit, "the disk usage doesn't level off"
    check_replicas(cluster)


def traces(capacity):
    """Returns lists of key numbers, by name. The cache has room for a tenth of the keys that recur."""
    keys, length = 10 * capacity, 60 * capacity
    zipf = random.Random(1).choices(range(keys), [rank**-0.9 for rank in range(1, keys + 1)], k=length)
    return {
        "Zipf 0.9": zipf,
        # A fifth of the requests belong to scans, each of which reads twice the capacity in keys that never recur.
        "with scans": [keys + at if at // (2 * capacity) % 5 == 2 else key for at, key in enumerate(zipf)],
        "hot keys change": [(key + at // (20 * capacity) * 3 * capacity) % keys for at, key in enumerate(zipf)],
    }


def replay(cache, trace, value, keys_max, seconds_min=0):
    """Looks up keys in small batches, and stores the missing ones. Waits while there are more than `keys_max` keys.

    Returns the hit ratio and the mean number of cached keys, without the first sixth of the trace.
    """
    batch_keys, began, samples = 50, time.monotonic(), []
    for first in range(0, len(trace), batch_keys):
        keys = [b"%08d" % key for key in trace[first : first + batch_keys]]
        missing = {key: value for key, found in zip(keys, cache.call("MGET", *keys)) if found is None}
        if missing:
            cache.call("MSET", *itertools.chain(*missing.items()))
        deadline = time.monotonic() + 60
        while (cached := int(cache.call("DBSIZE"))) > keys_max:
            assert time.monotonic() < deadline, "eviction has stopped"
            time.sleep(0.002)
        samples.append((1 - len(missing) / len(keys), cached))
        time.sleep(max(0, began + seconds_min * first / len(trace) - time.monotonic()))
    return [statistics.mean(column) for column in zip(*samples[len(samples) // 6 :])]


def replay_on_redis(programs, port, trace, value, capacity, seconds):
    programs.spawn(f"redis-{port}", ["redis-server", "--port", port, "--bind", "127.0.0.1", "--save", "", "--maxmemory-policy", "allkeys-lru"])
    cache = eventually(lambda: Cache(port))
    replay(cache, range(capacity), value, capacity)
    cache.call("CONFIG", "SET", "maxmemory", info(port, "memory")["used_memory"])
    cache.call("FLUSHDB")
    # Redis's LRU clock counts seconds, so a faster replay would make it evict at random.
    return replay(cache, trace, value, 2 * capacity, seconds)


def exact_lru(trace, capacity):
    cached, found = collections.OrderedDict(), []
    for key in trace:
        found.append(cached.pop(key, False))
        cached[key] = True
        if len(cached) > capacity:
            cached.popitem(last=False)
    return statistics.fmean(found[len(found) // 6 :])


def test_hit_ratio(pontoon):
    """Compares the hit ratio with Redis's allkeys-lru."""
    capacity, value, seconds = 4000, b"v" * 300, 60
    named, ratios = traces(capacity), []
    with ThreadPoolExecutor(len(named)) as threads, Programs() as programs:
        ports = itertools.count(PORT + 2)
        on_redis = list(threads.map(lambda port, trace: replay_on_redis(programs, port, trace, value, capacity, seconds), ports, named.values()))
    print_header("trace", "keys in Redis", "keys in Pontoon", "exact LRU", "Redis", "Pontoon", "Pontoon / Redis")
    for (name, trace), (redis_hits, redis_keys) in zip(named.items(), on_redis):
        with single_server(pontoon) as cluster:
            cache = Cache(cluster.port + 1)
            cache.limit(int(redis_keys) * (8 + len(value) + OVERHEAD_BYTES))
            own_hits, own_keys = replay(cache, trace, value, redis_keys * 1.03)
        ratios.append(own_hits / redis_hits)
        percentages = [f"{ratio:.1%}" for ratio in (exact_lru(trace, redis_keys), redis_hits, own_hits)]
        print_row(name, round(redis_keys), round(own_keys), *percentages, f"{ratios[-1]:.3f}")
        assert abs(own_keys / redis_keys - 1) <= 0.02, "the caches differ in size"
    assert min(ratios) >= 0.95, ratios


def cpu_per_set(pontoon, keys, evicts):
    """Fills a new server with `keys` keys, adds three times as many, and returns their CPU time per SET in microseconds."""
    value_bytes, pipeline = 2000, 200
    limit = keys * (16 + value_bytes + OVERHEAD_BYTES)
    with single_server(pontoon, "--memory-bytes", "1GiB") as cluster:
        cache, times = Cache(cluster.port + 1), []
        if evicts:
            cache.limit(limit)
        for count in (keys, 3 * keys):
            for _ in range(count // pipeline):
                errors = cache.set_new_keys(pipeline, value_bytes)
                assert not errors, errors
            wait_for("the final size", lambda: not evicts or cache.size() <= limit)
            times.append(cluster.processes[1].cpu_seconds())
    return (times[1] - times[0]) / (3 * keys) * 1e6


def test_eviction_cost(pontoon):
    keys, rounds = 100_000, 2
    print_header("plain SET of 2 KB, µs", "evicting SET, µs", "ratio")
    ratios = []
    for _ in range(rounds):
        plain, evicting = (cpu_per_set(pontoon, keys, evicts) for evicts in (False, True))
        ratios.append(evicting / plain)
        print_row(f"{plain:.1f}", f"{evicting:.1f}", f"{ratios[-1]:.2f}")
    assert statistics.mean(ratios) <= 2.5, ratios


def flood_once(limit, seconds, ports, connections, pipeline, value_bytes):
    """Writes as fast as possible, for `seconds` after the cache has filled. Returns the errors and the table's cells."""
    cache, queue, stop = Cache(ports[0]), Connection(ports[0]), threading.Event()
    cache.call("FLUSHDB")

    def write(port):
        writer, errors, sets = Cache(port), collections.Counter(), 0
        while not stop.is_set():
            errors += writer.set_new_keys(pipeline, value_bytes)
            sets += pipeline
        return errors, sets

    began, peak, longest = time.monotonic(), 0, 0
    with ThreadPoolExecutor(connections) as threads:
        writers = [threads.submit(write, ports[number % len(ports)]) for number in range(connections)]
        try:
            wait_for("a full cache", lambda: cache.size() > limit * 0.95)
            end = time.monotonic() + seconds
            while (sent := time.monotonic()) < end:
                assert queue.call("RPOPLPUSH", "jobs", "jobs") == b"job"
                longest = max(longest, time.monotonic() - sent)
                peak = max(peak, cache.size())
                time.sleep(0.05)
        finally:
            stop.set()
    errors, sets = zip(*(writer.result() for writer in writers))
    rate = sum(sets) / (time.monotonic() - began)
    assert peak <= limit + HEADROOM_BYTES + 16 + value_bytes + OVERHEAD_BYTES
    wait_for("the cache to fit", lambda: cache.size() <= limit)
    return sum(errors, collections.Counter()), [f"{rate:,.0f}", f"{peak / MIB:.0f} of {limit // MIB}", f"{longest * 1000:.0f}"]


def test_flood(new_cluster):
    """Saturating writers must be slowed down rather than refused."""
    limit, seconds = 32 * MIB, 8
    # The route, the connections, the SETs per pipeline, and the bytes per value.
    loads = [("leader", 8, 1000, 200), ("all servers", 12, 500, 2000), ("proxy", 50, 16, 2000), ("all servers", 30, 8, 100_000), ("leader", 50, 1000, 2000), ("leader", 100, 1, 1_000_000)]
    failures = []
    cluster = new_cluster("--memory-bytes", "1GiB")
    cluster.bootstrap()
    cluster.start_proxy()
    Cache(cluster.port).limit(limit)
    cluster.call(1, "RPUSH", "jobs", "job")
    print_header("through", "connections", "pipeline", "value, bytes", "SETs/s", "peak size, MiB", "longest queue write, ms", "errors")
    for route, connections, pipeline, value_bytes in loads:
        ports = {"leader": [cluster.port + cluster.leader()], "all servers": cluster.ports(), "proxy": [cluster.port]}[route]
        errors, cells = flood_once(limit, seconds, ports, connections, pipeline, value_bytes)
        print_row(route, connections, pipeline, value_bytes, *cells, dict(errors) or 0)
        # Writes that are already in flight can't be held back for long, so they must fit into the headroom.
        if connections * pipeline * value_bytes > HEADROOM_BYTES:
            del errors["-OOM"]
        failures += errors
    check_replicas(cluster)
    assert not failures, failures


def drain_queues(cluster, fill, make_room):
    """Adds jobs, calls `fill`, and drains the queues through the proxy."""
    cluster.start_proxy("--request-timeout", "60s")
    jobs = 1000
    bullmq = lambda action: run_client("node-applications", "bullmq_full.js", cluster.port, action, jobs)
    rq = lambda action: run_client("python-applications", "rq_full.py", cluster.port, action, jobs)
    bullmq("add")
    rq("add")
    fill()
    bullmq("drain")
    rq("stall")
    make_room()
    wait_for("room", lambda: cluster.call(1, "APPEND", "probe", "x"))
    rq("drain")
    print(f"BullMQ ran {jobs} jobs without room. RQ kept its {jobs} jobs, and ran them once there was room.")


def test_full_database(cluster):
    cluster.start(1)
    cluster.run("wait")
    cluster.call(1, "SET", "ballast", os.urandom(MIB))
    limit = lambda bytes_max: cluster.call(1, "CONFIG", "SET", "db0-bytes-max", bytes_max)
    drain_queues(cluster, lambda: limit(MIB), lambda: limit(64 * MIB))


def test_full_disk(cluster, teardown):
    disk = cluster.directory / "1"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=2g", "tmpfs", disk)
    teardown.callback(run, "umount", "--lazy", disk)
    cluster.start(1)
    cluster.run("wait")

    def leave_free(mib):
        run("mount", "-o", f"remount,size={shutil.disk_usage(disk).used + mib * MIB}", disk)

    def is_refused(*words):
        try:
            cluster.call(1, *words)
        except ConnectionError as error:
            return str(error).startswith("-DISKFULL")

    def fill():
        leave_free(900)
        wait_for("a full disk", lambda: is_refused("SET", "probe", "x"))

    def exhaust_then_make_room():
        takes_job = ["EVAL", "redis.call('SET', 'taken', redis.call('RPOPLPUSH', 'jobs', 'jobs'))", 0]
        cluster.call(1, *takes_job)
        leave_free(500)
        wait_for("the end of the reserve", lambda: is_refused(*takes_job))
        assert cluster.call(1, "RPOPLPUSH", "jobs", "active") == cluster.call(1, "LPOP", "active") == b"job"
        leave_free(2000)

    cluster.call(1, "RPUSH", "jobs", "job")
    drain_queues(cluster, fill, exhaust_then_make_room)
