"""The tables in which systems take turns under the same workloads.

All servers of a table run all the time, and one system is loaded at a time. So a drift of the
machine affects all systems alike, and a ratio is the median of the ratios of single turns.
"""

import concurrent.futures
import contextlib
import dataclasses
import functools
import os
import pathlib
import re
import statistics
import tempfile
import time
import urllib.request

import etcd
from cluster import ADMIN, ROOT, SERVERS, SYSTEM, TOOLS, Cluster, Connection, Programs, eventually, progress, run
from memory import Group
from pages import markdown
from workloads import COLD, COMMANDS, COSTS, GET, JOB, LARGE_ZADD, LARGE_ZRANK, LONE, MIXED, SET, UNTRAINED, ZADD
from workloads import Target, runs, store

# Distance between the ports of two systems.
PORTS_PER_SYSTEM = 10


@dataclasses.dataclass
class Pace:
    turns: int
    seconds: float
    # Earlier turns that don't count. They grow until they take about `seconds`.
    warmups: int = 2

    def __str__(self):
        return f"Medians of {self.turns} turns of {self.seconds:g} s."


RATES = Pace(turns=3, seconds=1)
RATIOS = Pace(turns=15, seconds=0.25)


@dataclasses.dataclass
class Turn:
    rate: float
    p99_ms: float
    cpu_us: float  # per operation
    written_bytes: float  # per operation

    @property
    def latency_us(self):
        """The mean latency, if a lone client waits for each reply."""
        return 1e6 / self.rate


@contextlib.contextmanager
def pontoon(program, port, *flags, servers=3, proxy=False, environment=None):
    """Runs one server or three. Yields the leader, or the proxy."""
    with Cluster(program, port, *flags) as cluster:
        cluster.environment.update(environment or {})
        if servers == 1:
            cluster.start(1)
        else:
            cluster.bootstrap()
        eventually(lambda: cluster.call(1, "GET", "ready"))
        if proxy:
            cluster.start_proxy()
        yield Target(port if proxy else port + cluster.leader(), [child.pid for child in cluster.children])


@contextlib.contextmanager
def redis(port, durable=True, program="redis-server", flags=()):
    with Programs() as programs:
        command = [program, "--port", port, "--dir", programs.directory, "--save", "", *flags]
        command += ["--appendonly", "yes", "--appendfsync", "always"] if durable else []
        process = programs.spawn("redis", command)
        eventually(lambda: Connection(port).call("PING"))
        yield Target(port, [process.pid])


def valkey(port):
    return redis(port, program=TOOLS / "valkey/bin/valkey-server")


@contextlib.contextmanager
def kvrocks(port):
    with Programs() as programs:
        # A worker waits for the fsync of each command, so only the writes of different workers share one.
        flags = ["--port", port, "--dir", programs.directory, "--rocksdb.write_options.sync", "yes", "--workers", 16]
        process = programs.spawn("kvrocks", [TOOLS / "kvrocks/bin/kvrocks", *flags])
        eventually(lambda: Connection(port).call("PING"))
        yield Target(port, [process.pid])


PEERS = {"Redis": redis, "Valkey": valkey, "Kvrocks": kvrocks}
# BullMQ refuses the version that Kvrocks reports. A rank takes it a scan, so one turn would take minutes.
NOT_RUN = {("Kvrocks", JOB.title), ("Kvrocks", LARGE_ZRANK.title)}


@contextlib.contextmanager
def started(options, systems):
    """Runs systems, each of which is a function of its port. Yields their targets by name."""
    with contextlib.ExitStack() as stack:
        yield {
            name: stack.enter_context(start(options.port + number * PORTS_PER_SYSTEM))
            for number, (name, start) in enumerate(systems.items())
        }


def usage(target):
    """Returns the CPU time in µs and the bytes written, of all processes and their ended children."""
    micros = written = 0
    for pid in target.pids:
        # This is the clock of `clock_getcpuclockid`. The times in /proc have steps of 10 ms.
        micros += time.clock_gettime(~pid << 3 | 2) * 1e6
        stat = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        micros += (int(stat[13]) + int(stat[14])) * 1e6 / os.sysconf("SC_CLK_TCK")
        written += int(pathlib.Path(f"/proc/{pid}/io").read_text().partition("write_bytes:")[2].split()[0])
    return micros, written


def take_turns(targets, workload, pace):
    """Returns the turns of each target. A turn is charged until the next one, so that flushes count."""
    progress(f"  {workload.title}")
    targets = {name: target for name, target in targets.items() if (name, workload.title) not in NOT_RUN}
    loads = {name: runs(target, workload, pace.seconds) for name, target in targets.items()}
    usages = {name: [] for name in targets}
    results = {name: [] for name in targets}
    for _ in range(pace.warmups + pace.turns):
        for name, target in targets.items():
            usages[name].append(usage(target))
            results[name].append(next(loads[name]))
    turns = {name: [] for name in targets}
    for name, target in targets.items():
        usages[name].append(usage(target))
        for (operations, result), before, after in zip(results[name], usages[name], usages[name][1:]):
            used = ((end - start) / operations for start, end in zip(before, after))
            turns[name].append(Turn(operations / result.seconds, result.p99_ms, *used))
    return {name: some[pace.warmups :] for name, some in turns.items()}


def medians(turns, figure="rate", unit="", form=",.0f"):
    median = lambda some: statistics.median(getattr(turn, figure) for turn in some)
    return {f"{name}{unit}": format(median(some), form) for name, some in turns.items()}


def ratios(turns, reference, figure="rate"):
    cells = {}
    for name in filter(lambda name: name != reference, turns):
        pairs = zip(turns[name], turns[reference])
        ratio = statistics.median(getattr(turn, figure) / getattr(other, figure) for turn, other in pairs)
        cells[f"{name} / {reference}"] = f"{ratio:.2f}"
    return cells


def bytes_written(turns):
    # This is a mean, because few turns have a flush.
    mean = lambda name: statistics.mean(turn.written_bytes for turn in turns[name])
    return {f"{name}, bytes written": f"{mean(name):,.0f}" for name in ("Pontoon", "Redis")}


def chosen(options, workloads):
    return [workload.scaled(options.scale) for workload in workloads if re.search(options.only, workload.title.replace("`", ""))]


def table(options, targets, workloads, cells=medians, pace=RATES):
    """Returns a table with a row for each workload, whose data must be stored."""
    pace = options.pace or pace
    rows = [{"workload": row.title, **cells(take_turns(targets, row, pace))} for row in workloads]
    return f"{markdown(rows)}\n\n{pace}"


def next_to_redis(options, workloads, cells, *flags):
    systems = {"Pontoon": lambda port: pontoon(options.pontoon, port, *flags), **PEERS}
    with started(options, systems) as targets:
        store(targets.values(), workloads)
        return table(options, targets, workloads, cells)


def shaped(options, *shapes):
    return chosen(options, [workload.shaped(*shape) for workload in (SET, GET) for shape in shapes])


def compare(options):
    workloads = shaped(options, (1, 1), (64, 1), (16, 64))
    systems = {
        "Pontoon": lambda port: pontoon(options.pontoon, port),
        "etcd": lambda port: etcd.members(port, workloads[0].keys),
        **PEERS,
    }
    with started(options, systems) as targets:
        store([targets[name] for name in ("Pontoon", *PEERS)], workloads)
        cells = lambda turns: medians(turns) | medians(turns, "p99_ms", ", p99 ms", ".1f")
        return table(options, targets, workloads, cells)


def costs(options):
    systems = {name: functools.partial(pontoon, program, servers=1) for name, program in options.builds.items()}
    workloads = chosen(options, COSTS + UNTRAINED)
    pace = options.pace or RATIOS
    rows = {workload: {"workload": workload.title} for workload in workloads}
    # Each data set gets new servers, so that no row pays for the compactions of another set.
    for data_set in dict.fromkeys((workload.data, workload.keys) for workload in workloads):
        sharing = [workload for workload in workloads if (workload.data, workload.keys) == data_set]
        with started(options, systems | {"Redis": redis}) as targets:
            store(targets.values(), sharing)
            for workload in sharing:
                turns = take_turns(targets, workload, pace)
                rows[workload] |= ratios(turns, options.reference or "Redis", "cpu_us")
                rows[workload] |= medians(turns, "cpu_us", ", µs", ",.1f") | bytes_written(turns)
    return f"{markdown(list(rows.values()))}\n\n{pace}"


def builds(options):
    assert options.reference, "this table needs --baseline"
    systems = {name: functools.partial(pontoon, program, proxy=True) for name, program in options.builds.items()}
    busy = chosen(options, [SET, ZADD, JOB])
    lone = chosen(options, LONE)
    rates = lambda turns: ratios(turns, options.reference) | medians(turns, unit=", per second")
    latencies = lambda turns: ratios(turns, options.reference, "latency_us") | medians(turns, "latency_us", ", µs")
    with started(options, systems) as targets:
        store(targets.values(), busy + lone)
        parts = [(busy, rates), (lone, latencies)]
        return "\n\n".join(table(options, targets, rows, cells, RATIOS) for rows, cells in parts if rows)


def pipelines(options):
    assert options.reference, "this table needs --baseline"
    workloads, pace, rows = chosen(options, MIXED), options.pace or RATIOS, []
    for way, has_proxy in ("direct", False), ("proxy", True):
        systems = {name: functools.partial(pontoon, program, proxy=has_proxy) for name, program in options.builds.items()}
        with started(options, systems) as targets:
            store(targets.values(), workloads)
            for workload in workloads:
                turns = take_turns(targets, workload, pace)
                rows.append({"pipeline": f"{workload.title}, {way}"} | ratios(turns, options.reference) | medians(turns, unit=", per second"))
    return f"{markdown(rows)}\n\n{pace}"


def commands(options):
    return next_to_redis(options, chosen(options, COMMANDS), lambda turns: medians(turns) | ratios(turns, "Redis"))


def leaderboard(options):
    workloads = chosen(options, [LARGE_ZADD, LARGE_ZRANK])
    cells = lambda turns: medians(turns) | bytes_written(turns)
    return next_to_redis(options, workloads, cells, "--memory-bytes", "256MiB")


@contextlib.contextmanager
def contained(program, port):
    """Runs one server with default settings, in a control group with the Helm chart's 2 GiB."""
    group = Group(port, 2 << 30)
    try:
        with Cluster(program, port) as cluster:
            cluster.start(1, preexec_fn=group.enter)
            eventually(lambda: cluster.call(1, "GET", "ready"))
            yield Target(port + 1, [cluster.processes[1].pid])
    finally:
        group.path.rmdir()


def container(options):
    assert options.reference, "this table needs --baseline"
    workloads = chosen(options, [LARGE_ZADD])
    cells = lambda turns: ratios(turns, options.reference) | medians(turns, unit=", per second") | medians(turns, "cpu_us", ", µs")
    with started(options, {name: functools.partial(contained, program) for name, program in options.builds.items()}) as targets:
        store(targets.values(), workloads)
        return table(options, targets, workloads, cells, Pace(turns=3, seconds=options.seconds or 5, warmups=3))


def cold(options):
    workloads = chosen(options, COLD)
    # The directory of temporary files may forbid programs.
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        library = f"{directory}/slow_reads.so"
        run("cc", "-shared", "-fPIC", "-o", library, SYSTEM / "preload/slow_reads.c")
        environment = {"LD_PRELOAD": library, "SLOW_READS_FILE": f"{directory}/slow"}
        with pontoon(options.pontoon, options.port, "--store-bytes", "16MiB", environment=environment) as leader:
            store([leader], workloads)
            pathlib.Path(directory, "slow").touch()
            return table(options, {"Pontoon": leader}, workloads)


@dataclasses.dataclass
class Scraped(Target):
    """A target whose servers are asked for their metrics each second."""

    admin_ports: list = ()

    def run(self, workload, operations):
        with concurrent.futures.ThreadPoolExecutor() as threads:
            load = threads.submit(super().run, workload, operations)
            while not load.done():
                for port in self.admin_ports:
                    urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read()
                concurrent.futures.wait([load], timeout=1)
            return load.result()


def tls(options):
    workloads = shaped(options, (64, 1), (16, 64))
    with tempfile.TemporaryDirectory() as directory:
        certificate, key = f"{directory}/server.pem", f"{directory}/server.key"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pontoon"
        run(*request.split(), "-out", certificate, "-keyout", key)
        with pontoon(options.pontoon, options.port, "--tls-cert-file", certificate, "--tls-key-file", key) as leader:
            store([leader], workloads)
            targets = {
                "plain": leader,
                "scraped": Scraped(leader.port, admin_ports=[options.port + ADMIN + server for server in SERVERS]),
                "TLS": Target(leader.port, flags=["--tls", "--cacert", certificate]),
            }
            # Each turn begins with handshakes, which must not weigh much.
            return table(options, targets, workloads, pace=Pace(turns=3, seconds=3))
