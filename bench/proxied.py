"""Compares Pontoon through its proxy with standalone and replicated Redis."""

import concurrent.futures
import contextlib
import dataclasses
import functools
import os
import resource
import socket
import statistics
import struct
import time

import pages
import rates
from cluster import PATIENT, Cluster, encode, info, progress, wait_for
from workloads import GET, JOB, MILLION, RELEASE, SET, SHORT_VALUE, TRANSACTION, Target, Workload, bullmq, evalsha, scripts, store, sustain

PROXY, DIRECT, REDIS, REPLICATED = "proxy", "direct", "Redis", "replicated"
SECONDS = 10
SAMPLE_SECONDS = 0.1
SHORT_CLIENTS_MAX = 8
# Connecting takes time, so the warm-up grows with the number of connections.
CONNECTIONS_PER_WARMUP_SECOND = 2000


class Replicated(Target):
    """A Redis primary whose clients follow their writes with `WAIT`."""


@dataclasses.dataclass
class Turn:
    rate: float
    p99_ms: float | None
    cpu_us: float  # on the leader, per operation


def send(target, workload, seconds, lines, *flags):
    """Repeatedly pipelines the lines from each client. Returns operations per second, and p99."""
    warmup = 1 + workload.clients // CONNECTIONS_PER_WARMUP_SECOND
    rate, p99_ms = sustain(target.port, lines, workload.clients, workload.keys, seconds, warmup, flags)
    return rate * workload.in_flight, p99_ms


def read(target, workload, seconds):
    return send(target, workload, seconds, workload.lines * workload.in_flight)


def write(target, workload, seconds):
    wait = ["WAIT 1 0"] if isinstance(target, Replicated) else []
    return send(target, workload, seconds, workload.lines * workload.in_flight + wait)


def reconnect(target, workload, seconds):
    return send(target, workload, seconds, workload.lines, "-k", 0)


def repeat(operation, seconds):
    """Returns the rate and p99 of an operation, after a warm-up."""
    for length in min(1, seconds), seconds:
        times, end = [], time.monotonic() + length
        while (started := time.monotonic()) < end or not times:
            operation()
            times.append(time.monotonic() - started)
    return len(times) / sum(times), 1000 * sorted(times)[len(times) * 99 // 100]


def fan_out(target, workload, seconds):
    """Publishes each message once all subscribers have the previous one."""
    publisher, *subscribers = (target.connect() for _ in range(1 + workload.clients))
    message = encode(["message", "news", SHORT_VALUE])
    for subscriber in subscribers:
        subscriber.call("SUBSCRIBE", "news")
        # Python's own timeout would cost a second system call per read.
        subscriber.socket.settimeout(None)
        subscriber.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 60, 0))

    def publish():
        publisher.call("PUBLISH", "news", SHORT_VALUE)
        assert all(subscriber.replies.read(len(message)) == message for subscriber in subscribers)

    return repeat(publish, seconds)


def jobs(target, workload, seconds):
    count = 10 * workload.clients
    rate, _ = repeat(lambda: bullmq(target, workload, count), seconds)
    return rate * count, None


def hot_values(kilobytes):
    def data(keys):
        yield from (["SET", f"hot{kilobytes}:{key:012}", os.urandom(500 * kilobytes).hex()] for key in range(keys))
        # Unflushed values are quicker to read. With 100 keys, this is enough log to cause a flush.
        yield from (["MSET", *["filler", "x" * 4000] * 400] for _ in range(keys))

    return Workload(f"`GET` of {kilobytes} KB", f"GET hot{kilobytes}:#", data, keys=100, load=read).shaped(32, 1)


BASIC = [dataclasses.replace(GET, load=read), dataclasses.replace(SET, load=write)]
LOCK_KEY = "lock:__rand_1st__"
LOCK = Workload("lock", f"SET {LOCK_KEY} owner NX PX 30000; {evalsha(RELEASE)} 1 {LOCK_KEY} owner", scripts, MILLION, load=write)
WORKLOADS = [
    *(workload.shaped(clients, 1) for workload in [*BASIC, LOCK] for clients in (1, 500, 5000)),
    *(workload.shaped(50, 16) for workload in BASIC),
    Workload("transaction", TRANSACTION.requests, load=write).shaped(50, 1),
    dataclasses.replace(GET, title="connect and `GET`", load=reconnect).shaped(8, 1),
    Workload("fan-out to 500 subscribers", "", clients=500, load=fan_out),
    hot_values(6),
    hot_values(100),
    dataclasses.replace(JOB, load=jobs),
]

SUMMARY_SHAPES = {"one connection": (1, 1), "500 connections": (500, 1), "50 connections, pipelines of 16": (50, 16)}
SUMMARY_TARGETS = {
    PROXY: "Pontoon: three servers, through the proxy",
    REPLICATED: "Redis 8.8: two replicas and `WAIT`",
    REDIS: "Redis 8.8: one server",
}


@contextlib.contextmanager
def pontoon(program, port, proxy=True):
    """Runs three servers. Only the leader's CPU time counts."""
    # The generator stops at the first error, and thousands of new clients can wait for seconds.
    with Cluster(program, port, *PATIENT) as cluster:
        cluster.bootstrap()
        if proxy:
            cluster.start_proxy(*PATIENT)
        leader = cluster.leader()
        yield Target(port if proxy else port + leader, [cluster.processes[leader].pid])


def redis(port, *flags):
    return rates.redis(port, flags=["--tcp-backlog", 4096, "--repl-diskless-sync-delay", 0, *flags])


@contextlib.contextmanager
def replicated(port):
    follow = ["--replicaof", "127.0.0.1", port]
    with redis(port) as primary, redis(port + 1, *follow), redis(port + 2, *follow):
        # A replica doesn't fsync until its first rewrite has ended.
        ready = {"master_link_status": "up", "aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
        wait_for("the replicas", lambda: all(ready.items() <= info(port + replica).items() for replica in (1, 2)))
        yield Replicated(port, primary.pids)


def systems(options):
    builds = {name: functools.partial(pontoon, program) for name, program in options.builds.items()}
    own = builds.pop("Pontoon")
    return {PROXY: own, DIRECT: functools.partial(own, proxy=False), REDIS: redis, REPLICATED: replicated, **builds}


def take_turn(target, workload, seconds):
    """Runs a load. CPU time is sampled, so that connecting, warming up and disconnecting don't count."""
    sample = lambda: (time.monotonic(), rates.usage(target).cpu_us)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        samples, load = [sample()], threads.submit(workload.load, target, workload, seconds)
        while concurrent.futures.wait([load], SAMPLE_SECONDS).not_done or len(samples) < 3:
            samples.append(sample())
    rate, p99_ms = load.result()
    end, after = samples[-2]
    start, before = next((pair for pair in samples[:-2] if pair[0] >= samples[-1][0] - seconds), samples[0])
    return Turn(rate, p99_ms, (after - before) / (end - start) / rate)


def measure(options, names, workloads):
    """Yields each workload with each target's turns."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    known, workloads = systems(options), rates.chosen(options, workloads)
    assert set(names) <= set(known), f"the targets are: {', '.join(known)}"
    assert workloads, "--only matches no workload"
    with rates.started(options, {name: known[name] for name in names}) as targets:
        store(targets.values(), workloads)
        for workload in workloads:
            if options.short:
                workload = dataclasses.replace(workload, clients=min(workload.clients, SHORT_CLIENTS_MAX))
            # BullMQ doesn't send `WAIT`.
            turns = {name: [] for name in names if (name, workload.load) != (REPLICATED, jobs)}
            for name in list(turns) * options.turns:
                turns[name].append(take_turn(targets[name], workload, seconds_of(options)))
                progress(f"  {workload.title}, {name}: {turns[name][-1].rate:,.0f} per second")
            yield workload, turns


def seconds_of(options):
    return 0 if options.short else options.seconds or SECONDS


def pace_of(options):
    seconds = seconds_of(options)
    return f"One run of {seconds} s each." if options.turns == 1 else str(rates.Pace(options.turns, seconds))


def median(turns, figure):
    figures = [getattr(turn, figure) for turn in turns]
    return "-" if None in figures else pages.two_digits(statistics.median(figures))


def p99(workload, name, turns):
    """Formats p99, as a lower bound if the pipeline ends in `WAIT`: only the first reply is timed."""
    return ("≥ " if (name, workload.load) == (REPLICATED, write) else "") + median(turns, "p99_ms")


def table(options):
    rows = []
    for workload, turns in measure(options, options.targets or list(systems(options)), WORKLOADS):
        row = {"workload": workload.title}
        for name, some in turns.items():
            row[name] = f"{median(some, 'rate')} / {p99(workload, name, some)} / {median(some, 'cpu_us')}"
        for other, figure, label in (REPLICATED, "rate", "rate"), (options.reference, "rate", "rate"), (options.reference, "cpu_us", "CPU time"):
            if {PROXY, other} <= set(turns):
                row[f"{PROXY} / {other}, {label}"] = rates.ratios(turns, other, figure)[f"{PROXY} / {other}"]
        rows.append(row)
    return f"{pages.markdown(rows)}\n\nOperations per second / p99 in ms / the leader's CPU time per operation in µs. {pace_of(options)}"


def summary(options):
    """Returns the README's table."""
    workloads = [
        dataclasses.replace(workload.shaped(*shape), title=f"{workload.title}, {title}")
        for workload in BASIC
        for title, shape in SUMMARY_SHAPES.items()
    ]
    rows = []
    for workload, turns in measure(options, SUMMARY_TARGETS, workloads):
        cells = {SUMMARY_TARGETS[name]: f"{median(some, 'rate')} ({p99(workload, name, some)} ms)" for name, some in turns.items()}
        rows.append({"requests per second (p99 latency)": workload.title, **cells})
    notes = f"{pace_of(options)} Latency is measured to the first reply of a pipeline, so it excludes Redis's `WAIT`."
    return f"{pages.markdown(rows)}\n\n{notes} Pontoon's figures are from {pages.build(options.pontoon)}."
