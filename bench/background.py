"""Measures a cluster's background work: a mass expiry beside a client, and doing nothing."""

import argparse
import contextlib
import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import rates
from cluster import PATIENT, Cluster, Connection, info, progress
from pages import markdown, two_digits
from workloads import Target

KEYS = 200_000
KEYS_PER_SCRIPT = 1_000
CREATE = "for n = ARGV[1], ARGV[1] + ARGV[2] - 1 do redis.call('SET', 'timer:' .. n, 'value', 'PXAT', ARGV[3]) end"
# The keys' deadline leaves time to create them at this rate. A debug build needs `--scale`.
CREATED_PER_SECOND_MIN = 50_000
EXPIRY_SECONDS_MAX = 300
# A client that never paused would send most of its requests while nothing delays it.
CLIENT_PAUSE_SECONDS = 0.005
CLIENTS = {"reader": ["GET", "ready"], "writer": ["SET", "ready", "yes"]}
# A new proxy sends extra heartbeats for four seconds.
SETTLE_SECONDS = 5
IDLE_TURNS, IDLE_TURN_SECONDS = 4, 2


def send_requests(port: int, request: list[str], stop: threading.Event) -> list[float]:
    """Sends a request until `stop` is set, and returns the latencies in milliseconds."""
    connection = Connection(port)
    latencies: list[float] = []
    while len(latencies) < 2 or not stop.is_set():
        started = time.perf_counter()
        connection.call(*request)
        latencies.append(1_000 * (time.perf_counter() - started))
        time.sleep(CLIENT_PAUSE_SECONDS)
    return latencies


def expire(cluster: Cluster, keys: int, request: list[str]) -> tuple[float, float]:
    """Lets keys expire at once. Returns the seconds until they are gone, and a client's p99 in milliseconds."""
    leader = cluster.port + cluster.leader()

    def expired_keys() -> int:
        return int(info(leader, "stats")["expired_keys"])

    total, connection = expired_keys() + keys, Connection(leader)
    deadline = time.time() + 2 + keys / CREATED_PER_SECOND_MIN
    for first in range(0, keys, KEYS_PER_SCRIPT):
        connection.call("EVAL", CREATE, 0, first, min(KEYS_PER_SCRIPT, keys - first), int(1_000 * deadline))
    assert time.time() < deadline, "the keys expired before all of them were created: lower --scale"
    time.sleep(max(0, deadline - time.time()))
    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        latencies = threads.submit(send_requests, cluster.port, request, stop)
        try:
            while expired_keys() < total:
                assert time.time() < deadline + EXPIRY_SECONDS_MAX, "the expired keys are still there"
                time.sleep(0.1)
            seconds = time.time() - deadline
        finally:
            stop.set()
    return seconds, statistics.quantiles(latencies.result(), n=100, method="inclusive")[-1]


@contextlib.contextmanager
def started(binary: str, port: int) -> Iterator[tuple[Cluster, Target]]:
    with Cluster(binary, port, *PATIENT) as cluster:
        cluster.bootstrap()
        proxy = cluster.start_proxy(*PATIENT)
        yield cluster, Target(port, [process.pid for process in (proxy, *cluster.processes.values())])


def idle_percent(target: Target, seconds: float) -> float:
    """Returns the CPU time that a target uses in the next seconds, as a percentage of a core."""
    before, began = rates.usage(target).cpu_us, time.monotonic()
    time.sleep(seconds)
    return float(rates.usage(target).cpu_us - before) / (time.monotonic() - began) / 10_000


def table(options: argparse.Namespace) -> str:
    keys = int(KEYS * options.scale)
    figures: dict[str, dict[str, float]] = {}
    # Each build runs alone, because an idle cluster's wakeups cost less while another keeps the cores awake.
    for name, binary in options.builds.items():
        with started(binary, options.port) as (cluster, target):
            own = figures[name] = {}
            progress(f"  {name}: idle")
            time.sleep(0 if options.short else SETTLE_SECONDS)
            turns = [idle_percent(target, 0.1 if options.short else IDLE_TURN_SECONDS) for _ in range(IDLE_TURNS)]
            own["idle, % of a core"] = statistics.median(turns)
            for client, request in CLIENTS.items():
                if rates.is_chosen(options, f"expiry beside a {client}"):
                    progress(f"  {name}: expiry beside a {client}")
                    own[f"expiry beside a {client}, s"], own[f"the {client}'s p99, ms"] = expire(cluster, keys, request)
    rows = []
    for title, figure in figures["Pontoon"].items():
        rows.append({"figure": title} | {name: two_digits(own[title]) for name, own in figures.items()})
        if options.reference:
            rows[-1]["ratio"] = f"{figure / figures[options.reference][title]:.2f}"
    pause_ms = 1_000 * CLIENT_PAUSE_SECONDS
    method = f"Three servers and a proxy. {keys:,} keys expire at once, and the client pauses for {pause_ms:g} ms between requests."
    return f"{markdown(rows)}\n\n{method}"
