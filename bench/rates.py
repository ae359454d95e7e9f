"""Compares the throughput of several systems, which take turns under the same workloads.

All servers keep running, but only one system is under load at a time. Changes in the machine's
speed therefore affect all systems alike. Each ratio is the median of the per-turn ratios.
"""

import collections
import contextlib
import dataclasses
import os
import pathlib
import re
import statistics
import time

import etcd
from cluster import TOOLS, Cluster, Connection, Programs, eventually, progress
from pages import markdown
from workloads import GET, SET, Target, runs, store

# Distance between the ports of two systems.
PORTS_PER_SYSTEM = 10


@dataclasses.dataclass
class Pace:
    turns: int
    seconds: float
    # Warm-up turns aren't measured. They grow until they take about `seconds`.
    warmups: int = 2

    def __str__(self):
        if self.turns == 1:
            return f"One run of {self.seconds:g} s each."
        return f"Medians of {self.turns} turns of {self.seconds:g} s."


RATES = Pace(turns=3, seconds=1)
Usage = collections.namedtuple("Usage", "cpu_us written_bytes read_bytes")


@dataclasses.dataclass
class Turn:
    rate: float
    p99_ms: float


@contextlib.contextmanager
def pontoon(program, port, *flags):
    """Runs three servers, and yields the leader."""
    with Cluster(program, port, *flags) as cluster:
        cluster.bootstrap()
        eventually(lambda: cluster.call(1, "GET", "ready"))
        yield Target(port + cluster.leader(), [child.pid for child in cluster.children])


@contextlib.contextmanager
def redis(port, program="redis-server", flags=(), host="127.0.0.1", launcher=()):
    with Programs() as programs:
        command = [*launcher, program, "--port", port, "--dir", programs.directory, "--save", "", *flags]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        process = programs.spawn("redis", command)
        eventually(lambda: Connection(port, host).call("PING"))
        yield Target(port, [process.pid], host)


def valkey(port):
    return redis(port, program=TOOLS / "valkey/bin/valkey-server")


@contextlib.contextmanager
def kvrocks(port):
    with Programs() as programs:
        # Each worker waits for one fsync per command, so group commit needs several workers.
        flags = ["--port", port, "--dir", programs.directory, "--rocksdb.write_options.sync", "yes", "--workers", 16]
        process = programs.spawn("kvrocks", [TOOLS / "kvrocks/bin/kvrocks", *flags])
        eventually(lambda: Connection(port).call("PING"))
        yield Target(port, [process.pid])


PEERS = {"Redis": redis, "Valkey": valkey, "Kvrocks": kvrocks}


@contextlib.contextmanager
def started(options, systems):
    """Starts each system by calling it with a port, and yields the targets by name."""
    with contextlib.ExitStack() as stack:
        yield {
            name: stack.enter_context(start(options.port + number * PORTS_PER_SYSTEM))
            for number, (name, start) in enumerate(systems.items())
        }


def usage(target):
    """Returns the total resource usage of a target's processes, including children that have exited."""
    micros = written = read = 0
    for pid in target.pids:
        # Use the `clock_getcpuclockid` clock, because /proc has a resolution of only 10 ms.
        micros += time.clock_gettime(~pid << 3 | 2) * 1e6
        stat = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        micros += (int(stat[13]) + int(stat[14])) * 1e6 / os.sysconf("SC_CLK_TCK")
        io = dict(line.split(": ") for line in pathlib.Path(f"/proc/{pid}/io").read_text().splitlines())
        written += int(io["write_bytes"])
        read += int(io["read_bytes"])
    return Usage(micros, written, read)


def take_turns(targets, workload, pace):
    """Returns each target's turns."""
    progress(f"  {workload.title}")
    loads = {name: runs(target, workload, pace.seconds) for name, target in targets.items()}
    turns = {name: [] for name in targets}
    for _ in range(pace.warmups + pace.turns):
        for name, load in loads.items():
            operations, result = next(load)
            turns[name].append(Turn(operations / result.seconds, result.p99_ms))
    return {name: some[pace.warmups :] for name, some in turns.items()}


def medians(turns, figure="rate", unit="", form=",.0f"):
    median = lambda some: statistics.median(getattr(turn, figure) for turn in some)
    return {f"{name}{unit}": format(median(some), form) for name, some in turns.items()}


def ratio(turns, others, figure="rate"):
    return statistics.median(getattr(turn, figure) / getattr(other, figure) for turn, other in zip(turns, others))


def is_chosen(options, title):
    return re.search(options.only, title.replace("`", ""))


def chosen(options, workloads):
    return [workload.scaled(options.scale) for workload in workloads if is_chosen(options, workload.title)]


def table(options, targets, workloads, cells):
    """Returns a table with one row per workload. The data must already be loaded."""
    pace = options.pace or RATES
    rows = [{"workload": row.title, **cells(take_turns(targets, row, pace))} for row in workloads]
    return f"{markdown(rows)}\n\n{pace}"


def compare(options):
    workloads = chosen(options, [workload.shaped(*shape) for workload in (SET, GET) for shape in [(1, 1), (64, 1), (16, 64)]])
    systems = {
        "Pontoon": lambda port: pontoon(options.pontoon, port),
        "etcd": lambda port: etcd.members(port, workloads[0].keys),
        **PEERS,
    }
    with started(options, systems) as targets:
        store([targets[name] for name in ("Pontoon", *PEERS)], workloads)
        cells = lambda turns: medians(turns) | medians(turns, "p99_ms", ", p99 ms", ".1f")
        return table(options, targets, workloads, cells)
