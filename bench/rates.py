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

from cluster import ROOT, Connection, Programs, compiled, eventually
from workloads import Target

# Distance between the ports of two systems.
PORTS_PER_SYSTEM = 10
# About how long a cloud volume takes for a sync.
CLOUD_SYNC_MS = 1


@dataclasses.dataclass
class Pace:
    turns: int
    seconds: float

    def __str__(self):
        if self.turns == 1:
            return f"One run of {self.seconds:g} s each."
        return f"Medians of {self.turns} turns of {self.seconds:g} s."


Usage = collections.namedtuple("Usage", "cpu_us written_bytes read_bytes")


def slow_syncs(delay_ms):
    """Returns the words that start a program with this delay before each sync."""
    return [compiled(ROOT / "bench/slow_syncs.c", "slow_syncs", "-O2"), round(1000 * delay_ms)] if delay_ms else []


@contextlib.contextmanager
def redis(port, flags=(), host="127.0.0.1", launcher=()):
    with Programs() as programs:
        command = [*launcher, "redis-server", "--port", port, "--dir", programs.directory, "--save", "", *flags]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        process = programs.spawn("redis", command)
        eventually(lambda: Connection(port, host).call("PING"))
        yield Target(port, [process.pid], host)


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


def ratio(turns, others, figure="rate"):
    return statistics.median(getattr(turn, figure) / getattr(other, figure) for turn, other in zip(turns, others))


def is_chosen(options, title):
    return re.search(options.only, title.replace("`", ""))


def chosen(options, workloads):
    return [workload.scaled(options.scale) for workload in workloads if is_chosen(options, workload.title)]
