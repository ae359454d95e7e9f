"""The README's tables, which compare Pontoon through its proxy with Redis and etcd."""

import dataclasses
import functools

import etcd
import loads
import pages
import proxied
import queues
import rates
import region
from cluster import install
from proxied import PROXY, REDIS, REPLICATED, cell
from workloads import store

ETCD = "etcd"
COLUMNS = {
    PROXY: "Pontoon: three servers, through the proxy",
    ETCD: "etcd 3.4: three members",
    REPLICATED: "Redis 8.8: two replicas and `WAIT`",
    REDIS: "Redis 8.8: one server",
}
SHAPES = {"one connection": (1, 1), "500 connections": (500, 1), "50 connections, pipelines of 16": (50, 16)}
PACE = rates.Pace(turns=3, seconds=4)
STRING_WORKLOADS = [
    dataclasses.replace(workload.shaped(*shape), title=f"{workload.title}, {title}")
    for workload in (loads.GET, loads.SET)
    for title, shape in SHAPES.items()
]
CLOUD_SYNCS = f"with {rates.CLOUD_SYNC_MS} ms syncs"
CLOUD_WORKLOADS = [
    dataclasses.replace(loads.SET.shaped(*SHAPES[title]), title=f"{loads.SET.title}, {title}, {CLOUD_SYNCS}")
    for title in ("one connection", "500 connections")
]
CLOUD_NOTE = f"In the rows {CLOUD_SYNCS}, every sync of every system takes that much longer, as on a cloud disk."
ROUND_TRIP_MS = 1
# The clients' place, the delay of each sync in milliseconds, and the workloads.
ZONE_TRIALS = [
    ("near", 0, [region.GET, region.SET]),
    ("far", 0, [region.GET, region.SET, region.LOCAL_GET]),
    *((place, rates.CLOUD_SYNC_MS, [region.SET]) for place in region.PLACES),
]


def throughput_rows(options, of_strings, of_queues, sync_ms):
    of_strings = rates.chosen(options, of_strings)
    workloads = of_strings + rates.chosen(options, of_queues)
    if not workloads:
        return
    known = proxied.systems(options) | {ETCD: lambda port, launcher: etcd.members(port, of_strings[0].keys, launcher)}
    systems = {name: functools.partial(known[name], launcher=rates.slow_syncs(sync_ms)) for name in COLUMNS if of_strings or name != ETCD}
    with rates.started(options, systems) as targets:
        without_etcd = {name: target for name, target in targets.items() if name != ETCD}
        store(without_etcd.values(), workloads)
        for workload in workloads:
            turns = loads.take_turns(options, targets if workload in of_strings else without_etcd, workload, PACE)
            cells = {COLUMNS[name]: f"{cell(some, 'rate')} {loads.spread(some, 'rate')} ({cell(some, 'p99_ms')} ms)" for name, some in turns.items()}
            yield {"requests per second (p99 latency)": workload.title, **cells}


def throughput(options):
    rows = [*throughput_rows(options, STRING_WORKLOADS, queues.WORKLOADS, 0), *throughput_rows(options, CLOUD_WORKLOADS, [], rates.CLOUD_SYNC_MS)]
    assert rows, "--only matches no workload"
    notes = f"{loads.pace_of(options, PACE)} The percentages show the furthest turn."
    notes += " Latency is measured to the last reply of a pipeline, including Redis's `WAIT`."
    notes += " The rows for locks and queues count whole locks and jobs, and a queue's latency is that of its pushes."
    return f"{pages.markdown(rows)}\n\n{notes} {CLOUD_NOTE} Pontoon's figures are from {pages.build(options.pontoon)}."


def latency(options):
    install("deployment")
    builds = {name: functools.partial(region.pontoon, program) for name, program in options.builds.items()}
    starters = {PROXY: builds.pop("Pontoon"), **builds, ETCD: region.etcd_members, REPLICATED: region.replicated}
    rows, trials = [], []
    for place, sync_ms, workloads in ZONE_TRIALS:
        trial = region.measure(options, starters, workloads, region.Setting(place, ROUND_TRIP_MS, sync_ms, sync_ms))
        trials.append(trial)
        for title, runs in trial.runs.items():
            omitted = trial.without_local_reads if title == region.LOCAL_GET.title else []
            cells = {COLUMNS.get(name, name): f"{cell(some, 'p50_ms')} ms" for name, some in runs.items() if name not in omitted}
            title = f"{title} from {region.PLACES[place]}{f', {CLOUD_SYNCS}' if sync_ms else ''}"
            rows.append({f"median latency, zones {ROUND_TRIP_MS} ms apart": title, **cells})
    notes = "A local `GET` can be stale: it uses Pontoon's opt-in local reads, etcd's serializable reads, or a Redis replica."
    notes += f" {CLOUD_NOTE}"
    return region.with_distances(options, f"{pages.markdown(rows)}\n\n{notes}", trials)
