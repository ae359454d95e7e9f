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
ROUND_TRIP_MS = 1
ZONE_WORKLOADS = {"near": [region.GET, region.SET], "far": [region.GET, region.SET, region.LOCAL_GET]}


def throughput(options):
    of_strings, rows = rates.chosen(options, STRING_WORKLOADS), []
    workloads = of_strings + rates.chosen(options, queues.WORKLOADS)
    assert workloads, "--only matches no workload"
    known = proxied.systems(options) | {ETCD: lambda port: etcd.members(port, of_strings[0].keys)}
    with rates.started(options, {name: known[name] for name in COLUMNS if of_strings or name != ETCD}) as targets:
        without_etcd = {name: target for name, target in targets.items() if name != ETCD}
        store(without_etcd.values(), workloads)
        for workload in workloads:
            turns = loads.take_turns(options, targets if workload in of_strings else without_etcd, workload, PACE)
            cells = {COLUMNS[name]: f"{cell(some, 'rate')} {loads.spread(some, 'rate')} ({cell(some, 'p99_ms')} ms)" for name, some in turns.items()}
            rows.append({"requests per second (p99 latency)": workload.title, **cells})
    notes = f"{loads.pace_of(options, PACE)} The percentages show the furthest turn."
    notes += " Latency is measured to the last reply of a pipeline, including Redis's `WAIT`."
    notes += " The last three rows count whole locks and jobs, and a queue's latency is that of its pushes."
    return f"{pages.markdown(rows)}\n\n{notes} Pontoon's figures are from {pages.build(options.pontoon)}."


def latency(options):
    install("deployment")
    starters = {PROXY: functools.partial(region.pontoon, options.pontoon), ETCD: region.etcd_members, REPLICATED: region.replicated}
    rows, distances, is_accurate = [], [], True
    for place, workloads in ZONE_WORKLOADS.items():
        trial = region.measure(options, starters, workloads, place, ROUND_TRIP_MS)
        is_accurate &= trial.has_distance(ROUND_TRIP_MS)
        distances.append(f"{trial.round_trip_ms:.2f} ms from {region.PLACES[place]}")
        for title, turns in trial.turns.items():
            omitted = trial.without_local_reads if title == region.LOCAL_GET.title else []
            cells = {COLUMNS[name]: f"{cell(some, 'p50_ms')} ms" for name, some in turns.items() if name not in omitted}
            rows.append({f"median latency, zones {ROUND_TRIP_MS} ms apart": f"{title} from {region.PLACES[place]}", **cells})
    notes = "A local `GET` can be stale: it uses Pontoon's opt-in local reads, etcd's serializable reads, or a Redis replica."
    text = f"{pages.markdown(rows)}\n\n{notes} The measured round trip was {' and '.join(distances)}."
    if not is_accurate and not options.short:
        raise pages.Missed(f"{text} That is too far off, so repeat the run on an idle machine.")
    return text
