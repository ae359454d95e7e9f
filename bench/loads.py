"""Loads that run in short, interleaved turns, so that changes in the machine's speed affect all targets alike.

A load is a context manager that connects to a target. It yields a function that runs for a given
number of seconds, and returns a `Sample`. With 0 seconds, each client sends one pipeline.
"""

import collections
import contextlib
import dataclasses
import resource
import socket
import statistics
import struct
import time
from subprocess import PIPE, Popen

import rates
import workloads
from cluster import ROOT, compiled, encode, progress
from workloads import SHORT_VALUE, Sample, Target, bullmq

SHORT_CLIENTS_MAX = 8
WARMUP_SECONDS_MAX = 0.5

# `cpu_us` is the CPU time of the target's processes per operation.
Turn = collections.namedtuple("Turn", "rate p50_ms p99_ms cpu_us")


class Replicated(Target):
    """A Redis primary whose clients follow their writes with `WAIT`."""


@contextlib.contextmanager
def generator(target, workload, suffix=(), connections="keep", allows_nulls=False):
    """Runs generator.c. Each pipeline ends with the lines in `suffix`, which don't count as operations."""

    def steps(requests):
        for step in requests.split(" | "):
            lines = [*dataclasses.replace(workload, requests=step).lines * workload.in_flight, *suffix]
            yield from (len(lines), "".join(encode(line.split()).decode() for line in lines))

    command = [*target.launcher, compiled(ROOT / "bench/generator.c", "generator", "-O2"), target.host, target.port, workload.database]
    command += [workload.clients, connections, workload.keys, *steps(workload.requests)]
    if workload.worker:
        command += ["workers", *steps(workload.worker)]

    def run(seconds):
        print(seconds, file=process.stdin, flush=True)
        report = process.stdout.readline()
        assert report, "the load generator has failed"
        pipelines, *times, nulls = map(float, report.split())
        assert allows_nulls or not nulls, f"{nulls:.0f} reads found no key"
        return Sample(pipelines * workload.in_flight, *times)

    with Popen([*map(str, command)], stdin=PIPE, stdout=PIPE, text=True) as process:
        yield run


def read(target, workload):
    return generator(target, workload)


def write(target, workload):
    return generator(target, workload, ["WAIT 1 0"] if isinstance(target, Replicated) else [], allows_nulls=True)


def reconnect(target, workload):
    return generator(target, workload, connections="reconnect")


def repeat(operation, seconds):
    times, end = [], time.monotonic() + seconds
    while (started := time.monotonic()) < end or not times:
        operation()
        times.append(time.monotonic() - started)
    return Sample.of(times, sum(times))


@contextlib.contextmanager
def fan_out(target, workload):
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

    yield lambda seconds: repeat(publish, seconds)


@contextlib.contextmanager
def jobs(target, workload):
    count = 10 * workload.clients

    def run(seconds):
        batches = repeat(lambda: bullmq(target, workload, count), seconds)
        return Sample(batches.operations * count, batches.seconds)

    yield run


GET = dataclasses.replace(workloads.GET, load=read)
SET = dataclasses.replace(workloads.SET, load=write)
JOB = dataclasses.replace(workloads.JOB, load=jobs)


def allow_many_connections():
    """Raises the open file limit, which servers and generators inherit when they start."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)


def pace_of(options, default):
    if options.short:
        return rates.Pace(turns=1, seconds=0)
    return rates.Pace(options.turns or default.turns, options.seconds or default.seconds)


def take_turns(options, targets, workload, default_pace):
    """Returns each target's turns. Connecting, warming up and disconnecting aren't measured."""
    pace, turns = pace_of(options, default_pace), {name: [] for name in targets}
    if options.short:
        workload = dataclasses.replace(workload, clients=min(workload.clients, SHORT_CLIENTS_MAX))
    with contextlib.ExitStack() as stack:
        loads = [(name, stack.enter_context(target.open(workload))) for name, target in targets.items()]
        for _, run in loads:
            run(min(pace.seconds, WARMUP_SECONDS_MAX))
        for _ in range(pace.turns):
            for name, run in loads:
                before = rates.usage(targets[name]).cpu_us
                sample = run(pace.seconds)
                cpu_us = (rates.usage(targets[name]).cpu_us - before) / sample.operations
                turns[name].append(Turn(sample.operations / sample.seconds, sample.p50_ms, sample.p99_ms, cpu_us))
            # Background work can spill into the next turn, which shouldn't always be the same target's.
            loads.reverse()
    progress(f"  {workload.title}, per second:", "; ".join(f"{name} {median(some, 'rate'):,.0f}" for name, some in turns.items()))
    return turns


def median(turns, figure):
    """Returns the median of a field of `Turn`, or None if the load doesn't measure it."""
    figures = [getattr(turn, figure) for turn in turns]
    return None if None in figures else statistics.median(figures)


def median_turn(turns):
    return Turn(*(median(turns, figure) for figure in Turn._fields))


def spread(turns, figure):
    """Formats the largest deviation of a turn from the median."""
    return f"±{max(abs(getattr(turn, figure) / median(turns, figure) - 1) for turn in turns):.0%}"
