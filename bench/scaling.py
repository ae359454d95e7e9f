"""The table of writes in one shard and in four. Each server gets the same small share of a core.

So twelve servers fit on one machine, and each is limited by its own CPU time, as on a machine of its own.
"""

import contextlib
import json
import os
import pathlib
import statistics

from cluster import PATIENT, SERVERS, Cluster, run
from pages import markdown

# Twelve such shares leave one of two cores to the load, the proxy and the kernel. The kernel's lowest quota is 1 ms.
QUOTA_US, PERIOD_US = 1_000, 12_500
# Each split's slot, and a server of the shard that splits.
SPLITS = [(8192, 1), (4096, 1), (12288, 4)]
PORTS_PER_CLUSTER = 20
KEYS, TURNS, SECONDS = 100_000, 3, 10
# The load on each shard.
LOADS = {
    "cluster client": lambda shards: ["--cluster", "--clients", 8 * shards, "--inflight", 64],
    "proxy": lambda shards: ["--clients", 200 * shards, "--inflight", 1],
}


@contextlib.contextmanager
def throttled(process):
    """Keeps a process in a control group of its own, in either version of the interface."""
    groups = (line.split(":")[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().split())
    first_version = next((path for controllers, path in groups if "cpu" in controllers.split(",")), None)
    parent = pathlib.Path("/sys/fs/cgroup/cpu" + first_version if first_version else "/sys/fs/cgroup")
    limits = {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": QUOTA_US} if first_version else {"cpu.max": f"{QUOTA_US} {PERIOD_US}"}
    group = parent / f"pontoon-{process.pid}"
    group.mkdir()
    try:
        for name, value in {**limits, "cgroup.procs": process.pid}.items():
            (group / name).write_text(str(value))
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            (parent / "cgroup.procs").write_text(str(process.pid))
        group.rmdir()


@contextlib.contextmanager
def started(options, port, splits):
    with Cluster(options.pontoon, port, *PATIENT, "--cluster-mode", "strict") as cluster, contextlib.ExitStack() as limits:
        cluster.bootstrap()
        for at, contact in splits:
            cluster.split([server + len(cluster.processes) for server in SERVERS], at, contact)
        cluster.start_proxy("--request-timeout", "30s")
        for process in cluster.processes.values():
            limits.enter_context(throttled(process))
        yield cluster


def cpu_ticks():
    """Returns the time for which the machine's cores have been idle, and all their time."""
    ticks = [*map(int, pathlib.Path("/proc/stat").read_text().split()[1:9])]
    return ticks[3] + ticks[4], sum(ticks)


def measure(options, cluster, way):
    """Returns the `ZADD`s per second, and the share of the machine's time that was idle."""
    address = f"127.0.0.1:{cluster.port}" if way == "proxy" else cluster.address(cluster.leader(SERVERS))
    load = LOADS[way](len(cluster.processes) // len(SERVERS))
    times = ["--seconds", 1] if options.short else ["--warmup", 5, "--seconds", SECONDS]
    before = cpu_ticks()
    report = json.loads(run(options.pontoon, "bench", "--servers", address, "--op", "zadd", "--keys", KEYS, *load, *times, "--json"))
    idle, total = (end - start for start, end in zip(before, cpu_ticks()))
    assert not report["errors"], f"the load has got errors: {report['errors']}"
    return report["operations_per_second"], idle / total


def shards(options):
    assert os.geteuid() == 0, "control groups need root"
    turns, rows = 1 if options.short else TURNS, []
    with started(options, options.port, []) as one, started(options, options.port + PORTS_PER_CLUSTER, SPLITS) as four:
        for way in LOADS:
            pairs = [[measure(options, cluster, way) for cluster in (one, four)] for _ in range(turns)]
            rates = [statistics.median(pair[side][0] for pair in pairs) for side in (0, 1)]
            rows.append({
                "way": way,
                "one shard": f"{rates[0]:,.0f}",
                "four shards": f"{rates[1]:,.0f}",
                "four / one": f"{rates[1] / max(rates[0], 1):.2f}",
                "idle CPU with four shards": f"{statistics.median(pair[1][1] for pair in pairs):.0%}",
            })
    return f"{markdown(rows)}\n\nEach server has {QUOTA_US / PERIOD_US:.0%} of a core. Medians of {turns} turns."
