"""Compares two builds through their proxies, and checks the speedups that we expect over commit 93780ba4."""

import dataclasses
import functools

import loads
import rates
import region
from loads import GET, JOB, SET
from pages import Missed, markdown
from proxied import PROXY, REPLICATED, cell, systems
from workloads import Workload, store

PACE = rates.Pace(turns=9, seconds=0.4)
FIGURES = {"rate": "per second", "cpu_us": "leader's CPU time, µs", "p50_ms": "median latency, ms"}
LIBRARY_BYTES = 150_000


@dataclasses.dataclass
class Goal:
    """A bound on the ratio of a figure to the baseline's, or to a peer's. Rates must reach it, and times must not exceed it."""

    figure: str
    bound: float
    peer: str | None = None


def library(_keys):
    code = "#!lua name=large\nredis.register_function('count', function(keys) return redis.call('INCR', keys[1]) end)\n"
    step = "  if redis.call('HEXISTS', keys[1], args[{0}]) == 1 then moved = moved + redis.call('LPUSH', keys[2], args[{0}]) end\n"
    body = "".join(map(step.format, range(1, 26)))
    while len(code) < LIBRARY_BYTES:
        code += f"redis.register_function('move{len(code)}', function(keys, args)\n  local moved = 0\n{body}  return moved\nend)\n"
    return [["FUNCTION", "LOAD", code]]


FUNCTION = Workload("a small function in a 150 KB library", "FCALL count 1 calls", library, load=loads.write)
# Reads come first, because after the writes, each build would have a different amount of data to compact.
ON_LOOPBACK = [
    (GET.shaped(500, 1), [Goal("rate", 1.7), Goal("cpu_us", 0.5)]),
    (GET.shaped(1, 1), [Goal("p50_ms", 1.1)]),
    (GET.shaped(50, 16), [Goal("rate", 0.9)]),
    (SET.shaped(1, 1), [Goal("p50_ms", 1.1)]),
    (SET.shaped(500, 1), [Goal("rate", 1, REPLICATED), Goal("rate", 0.9)]),
    (SET.shaped(50, 16), [Goal("rate", 0.9)]),
    (FUNCTION, [Goal("cpu_us", 1 / 3)]),
    (JOB, [Goal("rate", 0.9)]),
]
# Each row has the client's place, and the round trip in milliseconds.
ACROSS_ZONES = [
    (region.GET, "far", 0.4, Goal("p50_ms", 0.7)),
    (region.LOCAL_GET, "far", 1, Goal("p50_ms", 0.2)),
]


def row(options, title, turns, goal):
    other = goal.peer or options.reference
    ratio = rates.ratio(turns[PROXY], turns[other], goal.figure)
    relation, is_met = ("at least", ratio >= goal.bound) if goal.figure == "rate" else ("at most", ratio <= goal.bound)
    return {
        "workload": title,
        "figure": FIGURES[goal.figure],
        "Pontoon": cell(turns[PROXY], goal.figure),
        "compared with": f"{'replicated Redis' if other == REPLICATED else other}: {cell(turns[other], goal.figure)}",
        "ratio": f"{ratio:.2f}",
        "target": f"{relation} {goal.bound:.2g}",
        "met": "yes" if is_met else "no",
    }


def on_loopback(options):
    chosen = [(scaled, goals) for workload, goals in ON_LOOPBACK for scaled in rates.chosen(options, [workload])]
    if not chosen:
        return
    with rates.started(options, {name: systems(options)[name] for name in (PROXY, options.reference, REPLICATED)}) as targets:
        store(targets.values(), [workload for workload, _ in chosen])
        for workload, goals in chosen:
            names = [PROXY, *(goal.peer or options.reference for goal in goals)]
            turns = loads.take_turns(options, {name: targets[name] for name in names}, workload, PACE)
            yield from (row(options, workload.title, turns, goal) for goal in goals)


def across_zones(options):
    """Yields each row with a note on the conditions that it was measured under."""
    starters = {name: functools.partial(region.pontoon, program) for name, program in [(PROXY, options.pontoon), options.baseline]}
    label = lambda name: "Pontoon" if name == PROXY else name
    for workload, place, round_trip_ms, goal in ACROSS_ZONES:
        title = f"{workload.title} from {region.PLACES[place]}, {round_trip_ms:g} ms apart"
        if not rates.is_chosen(options, title):
            continue
        trial = region.measure(options, starters, [workload], place, round_trip_ms)
        facts = [f"At {round_trip_ms:g} ms, the measured round trip was {trial.round_trip_ms:.2f} ms"]
        facts += [f"{label(name)}'s proxy used a server in another zone" for name in trial.remote]
        if workload == region.LOCAL_GET:
            facts += [f"{label(name)} has no local reads" for name in trial.without_local_reads]
        cells = row(options, title, trial.turns[workload.title], goal)
        if not trial.has_distance(round_trip_ms):
            cells["met"] = "wrong distance"
        yield cells, f"{'; '.join(facts)}."


def table(options):
    rows = list(on_loopback(options))
    notes = [f"On loopback: {str(loads.pace_of(options, PACE)).lower()}", f"Across zones: {str(loads.pace_of(options, region.PACE)).lower()}"]
    for cells, note in across_zones(options):
        rows.append(cells)
        notes.append(note)
    assert rows, "--only matches no workload"
    text = f"{markdown(rows)}\n\n{' '.join(notes)}"
    if any(cells["met"] != "yes" for cells in rows) and not options.short:
        raise Missed(text)
    return text
