"""Compares the CPU time that one Pontoon server and one Redis spend on the patterns of applications."""

import contextlib
import functools
import itertools
import json
import random
import re
import time

import loads
import proxied
import rates
from cluster import Cluster, encode, eventually
from pages import markdown, two_digits
from workloads import MILLION, RELEASE, TOKEN_BUCKET, Sample, Target, Workload, evalsha, items, scripts, store, strings

PACE = rates.Pace(turns=3, seconds=2)
IDLE_CPU_SHARE = 0.05
SETTLING_SECONDS_MAX = 5


@contextlib.contextmanager
def pipelines(target, workload):
    """Sends pipelines on one connection. Every target gets the same random numbers.

    Each # is a new number below `keys`, and ^ repeats the last one. After a colon, numbers are padded like those of
    the data sets. The load generators always pad them, which Redis doesn't accept for an offset.
    """
    connection, numbers, number = target.connect(), random.Random(0), 0
    template = "; ".join([workload.requests] * workload.in_flight)

    def fill_in(match):
        nonlocal number
        if match[0].endswith("#"):
            number = numbers.randrange(workload.keys)
        return f":{number:012}" if match[0].startswith(":") else str(number)

    def exchange():
        lines = re.sub(":?[#^]", fill_in, template).split("; ")
        connection.socket.sendall(b"".join(encode(line.split()) for line in lines))
        for _ in lines:
            connection.read()

    def run(seconds):
        sample = loads.repeat(exchange, seconds)
        return Sample(sample.operations * workload.in_flight, sample.seconds)

    yield run


def sessions(size):
    return lambda keys: (["SET", f"session:{key:012}", random.randbytes(size // 2).hex(), "EX", 3600] for key in range(keys))


def tags(keys):
    return (["SADD", name, *(f"post:{post}" for post in random.sample(range(4 * keys), keys))] for name in ("red", "blue"))


def visitors(keys):
    for day in range(7):
        yield from items(f"PFADD day{day}", f"visitor{day}:#")(keys)


def bitmap(bits):
    yield ["SET", "bits", random.randbytes(bits // 8)]


def backlog(keys):
    yield from (["XADD", "events", "*", "order", order] for order in range(keys))
    yield "XGROUP CREATE events billing 0".split()
    yield from (f"XREADGROUP GROUP billing worker{worker} COUNT {max(1, keys // 20)} STREAMS events >".split() for worker in range(20))


def catalog(keys):
    products = [{"id": key, "stock": 0, "text": random.randbytes(85).hex()} for key in range(keys)]
    yield ["JSON.SET", "catalog", "$", json.dumps({"products": products})]


def on(data, keys, *rows):
    """Returns patterns that share their data. A row has a title, the requests, and the operations per pipeline."""
    return [Workload(title, requests, data, keys, 1, in_flight, pipelines) for title, requests, in_flight in rows]


PATTERNS = [
    *on(
        strings,
        300_000,
        ("cache: `GET`", "GET key:#", 32),
        ("`RANDOMKEY`, 300,000 keys", "RANDOMKEY", 32),
        ("cache: `SET` with `EX`", f"SET key:# {random.randbytes(128).hex()} EX 3600", 32),
    ),
    *on(sessions(20_000), 2_000, ("20 KB sessions: `GETEX`", "GETEX session:# EX 3600", 32)),
    *on(sessions(4_000), 50_000, ("4 KB sessions: `SCAN`", "SCAN 0 MATCH other:* COUNT 50000", 1)),
    *on(
        scripts,
        10_000,
        ("fixed-window limiter", "MULTI; INCR hits:#; EXPIRE hits:^ 60; EXEC", 32),
        ("token bucket script", f"{evalsha(TOKEN_BUCKET)} 1 bucket:#", 32),
        ("lock and unlock", f"SET lock:# owner NX PX 30000; {evalsha(RELEASE)} 1 lock:^ owner", 32),
        ("`LPUSH`, `BRPOP`", "LPUSH queue job:#; BRPOP queue 1", 1),
        ("empty poll", "LPOP queue", 1),
        ("`SUBSCRIBE`, `UNSUBSCRIBE`", "SUBSCRIBE result:#; UNSUBSCRIBE result:^", 1),
    ),
    loads.JOB,
    *on(items("RPUSH jobs", "job:#"), 100_000, ("100,000 jobs: `LREM`", "LREM jobs 0 job:#; RPUSH jobs job:^", 4)),
    *on(
        backlog,
        50_000,
        ("`XPENDING`, 20 consumers", "XPENDING events billing", 32),
        ("`XADD`, `XREADGROUP`", "XADD events * order #; XREADGROUP GROUP billing worker0 STREAMS events >", 32),
    ),
    *on(
        items("ZADD board", "# player:#"),
        500_000,
        ("500,000 players: `ZREVRANK`", "ZREVRANK board player:#", 32),
        ("500,000 players: `ZINCRBY`", "ZINCRBY board # player:#", 32),
    ),
    *on(tags, 500, ("`SINTER`, 500 members", "SINTER red blue", 8)),
    *on(
        visitors,
        50_000,
        ("`PFCOUNT`", "PFCOUNT day0", 32),
        ("`PFADD`", "PFADD day0 visitor0:#", 32),
        ("`PFMERGE`, seven keys", "PFMERGE week " + " ".join(f"day{day}" for day in range(7)), 8),
    ),
    *on(
        bitmap,
        96 * MILLION,
        ("12 MB bitmap: `BITFIELD`, 7 bits", "BITFIELD bits" + " GET u1 #" * 7, 16),
        ("12 MB bitmap: `BITCOUNT`", "BITCOUNT bits", 1),
    ),
    *on(
        catalog,
        5_000,
        ("1 MB JSON: nested read", "JSON.GET catalog $.products[#].stock", 32),
        ("1 MB JSON: nested update", "JSON.NUMINCRBY catalog $.products[#].stock 1", 32),
    ),
]


@contextlib.contextmanager
def pontoon(program, port):
    with Cluster(program, port, "--memory-bytes", "768MiB", "--request-timeout", "1m") as cluster:
        cluster.start(1)
        eventually(lambda: cluster.call(1, "DEL", "ready"))
        yield Target(port + 1, [cluster.processes[1].pid])


def flush(target):
    """Moves the data out of the memtable, as other writes eventually would, and waits for compactions."""
    target.connect().call("DEBUG", "DIGEST")
    for _ in range(10 * SETTLING_SECONDS_MAX):
        before = rates.usage(target).cpu_us
        time.sleep(0.1)
        if rates.usage(target).cpu_us - before < IDLE_CPU_SHARE * 100_000:
            return


def row(options, targets, workload):
    turns = loads.take_turns(options, targets, workload, PACE)
    cells = {"pattern": workload.title, "pipeline": str(workload.in_flight)}
    cells |= {f"{name}, µs": f"{proxied.cell(some, 'cpu_us')} {loads.spread(some, 'cpu_us')}" for name, some in turns.items()}
    if "Redis" in turns:
        cells["ratio"] = two_digits(rates.ratio(turns["Pontoon"], turns["Redis"], "cpu_us"))
    return cells


def table(options):
    rows = []
    for data, group in itertools.groupby(rates.chosen(options, PATTERNS), lambda workload: workload.data):
        workloads, systems = list(group), {"Pontoon": functools.partial(pontoon, options.pontoon)}
        if data is not catalog:
            systems["Redis"] = proxied.redis
        elif options.redis_json:
            systems["Redis"] = lambda port: proxied.redis(port, "--loadmodule", options.redis_json)
        with rates.started(options, systems) as targets:
            store(targets.values(), workloads)
            flush(targets["Pontoon"])
            rows += [row(options, targets, workload) for workload in workloads]
    assert rows, "--only matches no workload"
    return f"{markdown(rows)}\n\n{loads.pace_of(options, PACE)}"
