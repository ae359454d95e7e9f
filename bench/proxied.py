"""Compares Pontoon through its proxy with standalone and replicated Redis."""

import contextlib
import dataclasses
import functools
import os

import pages
import rates
from cluster import PATIENT, Cluster, info, wait_for
from loads import GET, JOB, SET, Replicated, fan_out, jobs, median, pace_of, read, reconnect, spread, take_turns, write
from workloads import MILLION, RELEASE, TRANSACTION, Target, Workload, evalsha, scripts, store

PROXY, DIRECT, REDIS, REPLICATED = "proxy", "direct", "Redis", "replicated"
PACE = rates.Pace(turns=5, seconds=3)


def hot_values(kilobytes):
    def data(keys):
        yield from (["SET", f"hot{kilobytes}:{key:012}", os.urandom(500 * kilobytes).hex()] for key in range(keys))
        # Unflushed values are quicker to read. With 100 keys, this is enough log to cause a flush.
        yield from (["MSET", *["filler", "x" * 4000] * 400] for _ in range(keys))

    return Workload(f"`GET` of {kilobytes} KB", f"GET hot{kilobytes}:#", data, keys=100, load=read).shaped(32, 1)


LOCK_KEY = "lock:__rand_1st__"
LOCK = Workload("lock", f"SET {LOCK_KEY} owner NX PX 30000; {evalsha(RELEASE)} 1 {LOCK_KEY} owner", scripts, MILLION, load=write)
WORKLOADS = [
    *(workload.shaped(clients, 1) for workload in (GET, SET, LOCK) for clients in (1, 500, 5000)),
    *(workload.shaped(50, 16) for workload in (GET, SET)),
    Workload("transaction", TRANSACTION, load=write).shaped(50, 1),
    dataclasses.replace(GET, title="connect and `GET`", load=reconnect).shaped(8, 1),
    Workload("fan-out to 500 subscribers", "", clients=500, load=fan_out),
    hot_values(6),
    hot_values(100),
    JOB,
]


@contextlib.contextmanager
def pontoon(program, port, proxy=True, launcher=()):
    """Runs three servers. Only the leader's CPU time counts."""
    # The generator stops at the first error, and thousands of new clients can wait for seconds.
    with Cluster(program, port, *PATIENT) as cluster:
        cluster.bootstrap(launcher=launcher)
        if proxy:
            cluster.start_proxy(*PATIENT)
        leader = cluster.leader()
        yield Target(port if proxy else port + leader, [cluster.processes[leader].pid])


def redis(port, *flags, **place):
    # An AOF rewrite would continue into the turns of other systems.
    defaults = ["--tcp-backlog", 4096, "--repl-diskless-sync-delay", 0, "--auto-aof-rewrite-percentage", 0]
    return rates.redis(port, flags=[*defaults, *flags], **place)


@contextlib.contextmanager
def replicate(start_primary, *start_replicas):
    """Runs a Redis primary and its replicas. Each argument starts a server with additional flags."""
    with start_primary() as primary, contextlib.ExitStack() as stack:
        replicas = [stack.enter_context(start("--replicaof", primary.host, primary.port)) for start in start_replicas]
        # A replica doesn't fsync until its first rewrite has ended.
        ready = {"master_link_status": "up", "aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
        wait_for("the replicas", lambda: all(ready.items() <= info(replica.port, host=replica.host).items() for replica in replicas))
        yield Replicated(primary.port, primary.pids, primary.host)


def replicated(port, launcher=()):
    return replicate(*(functools.partial(redis, port + offset, launcher=launcher) for offset in range(3)))


def systems(options):
    builds = {name: functools.partial(pontoon, program) for name, program in options.builds.items()}
    own = builds.pop("Pontoon")
    return {PROXY: own, DIRECT: functools.partial(own, proxy=False), REDIS: redis, REPLICATED: replicated, **builds}


def cell(turns, figure):
    value = median(turns, figure)
    return "-" if value is None else pages.two_digits(value)


def row(options, targets, workload):
    # BullMQ doesn't send `WAIT`.
    targets = {name: target for name, target in targets.items() if (name, workload.load) != (REPLICATED, jobs)}
    turns = take_turns(options, targets, workload, PACE)
    cells = {name: f"{cell(some, 'rate')} {spread(some, 'rate')} / {cell(some, 'p99_ms')} / {cell(some, 'cpu_us')}" for name, some in turns.items()}
    for other, figure, label in (REPLICATED, "rate", "rate"), (options.reference, "rate", "rate"), (options.reference, "cpu_us", "CPU time"):
        if {PROXY, other} <= set(turns):
            cells[f"{PROXY} / {other}, {label}"] = f"{rates.ratio(turns[PROXY], turns[other], figure):.2f}"
    return {"workload": workload.title, **cells}


def table(options):
    known, workloads = systems(options), rates.chosen(options, WORKLOADS)
    names = options.targets or list(known)
    assert set(names) <= set(known), f"the targets are: {', '.join(known)}"
    assert workloads, "--only matches no workload"
    with rates.started(options, {name: known[name] for name in names}) as targets:
        store(targets.values(), workloads)
        rows = [row(options, targets, workload) for workload in workloads]
    return f"{pages.markdown(rows)}\n\nOperations per second / p99 in ms / the leader's CPU time per operation in µs. {pace_of(options, PACE)}"
