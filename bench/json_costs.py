"""The table of JSON documents: appends next to Kvrocks, and CPU time next to Redis."""

import json
import statistics
import time

import rates
from pages import Missed, markdown
from workloads import Workload, store

compact = lambda value: json.dumps(value, separators=(",", ":"))
ITEM = {"id": 123456, "name": "product-123456", "price": 19.99, "tags": ["new", "sale"], "stock": True, "note": "x" * 9}
# 1 KB, with 85 values.
DOCUMENT = compact({"order": "#", "note": "x" * 26, "items": [ITEM] * 9})
ARRAY_BYTES = 5_000_000
APPENDS = 31


def documents(keys):
    return (["JSON.SET", f"order:{key:012}", "$", DOCUMENT] for key in range(keys))


WORKLOADS = [
    Workload("`JSON.SET` of 1 KB", f"JSON.SET order:# $ {DOCUMENT}", documents, 10_000),
    Workload("`JSON.GET` of 1 KB", "JSON.GET order:# $", documents, 10_000),
]


def append_ms(target, scale):
    """Returns the median latency of an append to an empty array, and to a large one."""
    connection, item, times = target.connect(), compact(ITEM), {"empty": [], "large": []}
    connection.call("JSON.SET", "large", "$", compact([ITEM] * int(ARRAY_BYTES * scale / (len(item) + 1))))
    for _ in range(APPENDS):
        connection.call("JSON.SET", "empty", "$", "[]")
        for key, own in times.items():
            started = time.perf_counter()
            connection.call("JSON.ARRAPPEND", key, "$", item)
            own.append((time.perf_counter() - started) * 1000)
    return map(statistics.median, times.values())


def table(options):
    own = {"Pontoon": lambda port: rates.pontoon(options.pontoon, port, servers=1)}
    with rates.started(options, own | {"Kvrocks": rates.kvrocks}) as targets:
        (empty, large), (_, of_kvrocks) = (append_ms(target, options.scale) for target in targets.values())
    title = "`JSON.ARRAPPEND` to 5 MB, ms"
    figures = [(title, large, "an empty array", empty, 2), (title, large, "Kvrocks", of_kvrocks, 0.05)]
    redis = {"Redis": lambda port: rates.redis(port, flags=["--loadmodule", options.redis_json])} if options.redis_json else {}
    with rates.started(options, own | redis) as targets:
        workloads = rates.chosen(options, WORKLOADS)
        store(targets.values(), workloads)
        for workload in workloads:
            turns = rates.take_turns(targets, workload, options.pace or rates.RATIOS)
            micros = {name: statistics.median(turn.cpu_us for turn in some) for name, some in turns.items()}
            figures.append((f"{workload.title}, µs of CPU time", micros["Pontoon"], "Redis", micros.get("Redis"), 2))
    rows, is_missed = [], False
    for title, figure, name, other, target in figures:
        compared, ratio = (f"{other:.2f}", f"{figure / other:.3f}") if other else ("not measured", "")
        rows.append({"": title, "Pontoon": f"{figure:.2f}", "compared with": f"{name}: {compared}", "ratio": ratio, "target": f"at most {target}"})
        is_missed |= bool(other) and figure > target * other
    if is_missed and not options.short:
        raise Missed(markdown(rows))
    return markdown(rows)
