"""Measures writes from a follower's zone, and how much they delay reads of other keys. Needs root."""

import argparse
import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import loads
import pages
import rates
import region
from proxied import cell
from region import Proxy, Setting
from workloads import VALUE, Sample, Target, Workload

Run = Callable[[float], Sample]

REDIS = "Redis"
DISTANCES_MS = [1, 5]
SLOW_SYNC_MS = 10


@contextlib.contextmanager
def write_mebibytes(target: Target, _workload: Workload) -> Iterator[Run]:
    # This value is too long for generator.c's command line.
    connection, value = target.connect(), os.urandom(1 << 20)
    yield lambda seconds: loads.repeat(lambda: connection.call("SET", "large", value), seconds)


SMALL = Workload("20 writers", f"SET other:# {VALUE}", keys=1000, clients=20, in_flight=1, load=loads.write)
LARGE = Workload("writes of 1 MiB", "", load=write_mebibytes)


def reads_beside(writers: Workload, at_leader: bool) -> Workload:
    """Returns a workload whose turns have the writers' rate and the reader's latency."""

    @contextlib.contextmanager
    def load(proxy: Proxy, reader: Workload) -> Iterator[Run]:
        with proxy.open(writers) as write, loads.read(proxy.leader if at_leader else proxy, reader) as read, ThreadPoolExecutor(1) as pool:

            def run(seconds: float) -> Sample:
                writing = pool.submit(write, seconds)
                reads = read(seconds)
                writes = writing.result()
                return Sample(writes.operations, writes.seconds, reads.p50_ms, reads.p99_ms)

            yield run

    title = f"`GET` at {'the leader' if at_leader else 'the follower'}, beside {writers.title}"
    return dataclasses.replace(region.GET, title=title, load=load)


# The end of the rows' titles, the setting, and the writers.
READ_TRIALS = [
    ("", Setting("far", 1), [SMALL, LARGE]),
    (f", with {rates.CLOUD_SYNC_MS} ms syncs", Setting("far", 1, rates.CLOUD_SYNC_MS, rates.CLOUD_SYNC_MS), [SMALL]),
    (f", with {SLOW_SYNC_MS} ms syncs on the followers", Setting("far", 1, 0, SLOW_SYNC_MS), [SMALL]),
]


def write_row(trial: region.Trial) -> dict[str, str]:
    [runs] = trial.runs.values()
    own = runs["Pontoon"]
    latencies = {name: f"{loads.median(some, 'p50_ms'):.2f} ms" for name, some in runs.items()}
    ratios = {f"{name} / Pontoon": f"{rates.ratio(some, own, 'p50_ms'):.2f}" for name, some in runs.items() if some is not own}
    return {"median latency": f"`SET`, zones {trial.setting.round_trip_ms} ms apart", **latencies, **ratios}


def read_rows(trial: region.Trial, condition: str) -> Iterator[dict[str, str]]:
    for title, runs in trial.runs.items():
        own = runs["Pontoon"]
        cells = {name: f"{loads.median(some, 'p50_ms'):.2f} / {cell(some, 'p99_ms')} / {cell(some, 'rate')}" for name, some in runs.items()}
        ratios = {f"Pontoon / {name}, median": f"{rates.ratio(own, some, 'p50_ms'):.2f}" for name, some in runs.items() if some is not own}
        yield {"median in ms / p99 in ms / writes per second": title + condition, **cells, **ratios}


def table(options: argparse.Namespace) -> str:
    builds = {name: functools.partial(region.pontoon, program) for name, program in options.builds.items()}
    trials = [region.measure(options, builds | {REDIS: region.replicated}, [region.SET], Setting("far", ms)) for ms in DISTANCES_MS]
    writes = [write_row(trial) for trial in trials]
    reads: list[dict[str, str]] = []
    for condition, setting, writers in READ_TRIALS:
        workloads = [reads_beside(some, at_leader) for some in writers for at_leader in (False, True)]
        trials.append(region.measure(options, builds, workloads, setting))
        reads += read_rows(trials[-1], condition)
    text = f"{pages.markdown(writes)}\n\n{pages.markdown(reads)}\n\nAll writers are in a follower's zone."
    return str(region.with_distances(options, text, trials))
