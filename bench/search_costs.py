"""Compares search CPU time and memory with RediSearch, and measures the overhead on unindexed keys."""

import collections
import contextlib
import pathlib
import re
import signal
import statistics
import time

import rates
from cluster import PATIENT, ROOT, Cluster, progress, run
from pages import NO_FIGURE, markdown
from vectors import VECTOR_FIELD, knn, memory_bytes, pipelined, start, vector
from workloads import Target

DOCUMENTS = 100_000
MATCHES = 20
TURNS = 10
MEMORY = "2560MiB"
# This gives the state store as much memory as it has in the Helm chart's 2 GiB.
CHART_MEMORY = "768MiB"
TENANT_DOCUMENTS = 200


@contextlib.contextmanager
def systems(options, schema, memory=MEMORY):
    """Runs new servers with an empty index. Yields Pontoon's cluster, and the targets by name."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(options.pontoon, options.port, "--memory-bytes", memory, *PATIENT))
        targets = {"Pontoon": started(cluster)}
        if options.baseline:
            name, binary = options.baseline
            port = options.port + 2 * rates.PORTS_PER_SYSTEM
            targets[name] = started(stack.enter_context(Cluster(binary, port, "--memory-bytes", memory, *PATIENT)))
        if options.redis_search:
            # Timeouts would give partial results, and log rewrites would add to the CPU time.
            flags = ["--loadmodule", options.redis_search, "TIMEOUT", 0, "--auto-aof-rewrite-percentage", 0]
            targets["RediSearch"] = stack.enter_context(rates.redis(options.port + rates.PORTS_PER_SYSTEM, flags=flags))
        for target in targets.values():
            target.connect().call(*f"FT.CREATE index PREFIX 1 doc: SCHEMA {schema}".split())
        yield cluster, targets


def started(cluster):
    start(cluster)
    return Target(cluster.port + 1, [cluster.processes[1].pid])


def cpu_us(targets, count, command, is_right, in_flight=500):
    """Sends `command(n)` for each n below `count`, in turns. Returns each target's median CPU time per command.

    Only a target's own turns count, because idling next to a slow target can cost more than a fast query.
    """
    connections = {name: target.connect() for name, target in targets.items()}
    turns = {name: [] for name in targets}
    size = count // TURNS
    for turn in range(TURNS):
        numbers = range(turn * size, (turn + 1) * size)
        commands = [command(n) for n in numbers]
        for name, target in targets.items():
            before = rates.usage(target).cpu_us
            for n, reply in zip(numbers, pipelined(connections[name], commands, in_flight)):
                assert is_right(n, reply), f"{name} sent a wrong reply to command {n}: {reply}"
            turns[name].append(rates.usage(target).cpu_us - before)
    return {name: statistics.median(own) / size for name, own in turns.items()}


def store(targets, count, fields):
    """Returns each target's mean CPU time per write, including the flushes between its turns."""
    before = {name: rates.usage(target).cpu_us for name, target in targets.items()}
    cpu_us(targets, count, lambda n: ["HSET", f"doc:{n}", *fields(n)], lambda _, added: int(added) > 0)
    return {name: (rates.usage(target).cpu_us - before[name]) / count for name, target in targets.items()}


def tags(options, count):
    users = count // MATCHES
    fields = lambda n: ["user", f"u{n % users}", "kind", f"k{n % 100}", "state", f"s{n % 4}", "time", n]
    query = lambda n: ["FT.SEARCH", "index", f"@user:{{u{n % users}}}", "SORTBY", "time", "DESC"]
    is_right = lambda n, reply: reply[:2] == [b"%d" % MATCHES, b"doc:%d" % (count - users + n % users)]
    with systems(options, "user TAG kind TAG state TAG time NUMERIC") as (_, targets):
        yield "indexed `HSET`, µs", store(targets, count, fields)
        yield "sorted tag query, µs", cpu_us(targets, count // 5, query, is_right, in_flight=16)


def text(options, count):
    files = [options.corpus] if options.corpus else sorted((ROOT / "docs").rglob("*.md"))
    lines = [line for file in files for line in file.read_text(errors="replace").splitlines() if line.strip()]
    bodies = [lines[n % len(lines)] for n in range(count)]
    # No stop word has six letters.
    frequencies = collections.Counter(word for body in bodies for word in re.findall(r"\b[a-z]{6,}\b", body.lower()))
    common = [word for word, _ in frequencies.most_common(30)]
    typo = common[-1][:-2] + common[-1][-1]
    tenants = max(1, count // TENANT_DOCUMENTS)
    fields = lambda n: ["body", bodies[n], "tenant", f"t{n % tenants}", "kind", f"Kind{n % 22}", "time", n * 7919 % count]
    queries = [
        ("a common word, ranked", ["FT.SEARCH", common[0]]),
        ("eight words joined by OR, ranked", ["FT.SEARCH", "|".join(common[:8])]),
        ("the newest ten", ["FT.SEARCH", "*", "SORTBY", "time", "DESC"]),
        ("counts by tag", ["FT.AGGREGATE", "*", "GROUPBY", 1, "@kind", "REDUCE", "COUNT", 0]),
        ("a fuzzy word", ["FT.SEARCH", f"%{typo}%"]),
        ("a fuzzy word within a tenant", ["FT.SEARCH", f"@tenant:{{t0}} %{typo}%"]),
    ]
    with systems(options, "body TEXT tenant TAG kind TAG SORTABLE time NUMERIC SORTABLE", CHART_MEMORY) as (_, targets):
        yield "`HSET` of text, µs", store(targets, count, fields)
        slowest = 0
        for title, (verb, *arguments) in queries:
            query, began = [verb, "index", *arguments], time.monotonic()
            reply = targets["Pontoon"].connect().call(*query)
            slowest = max(slowest, time.monotonic() - began)
            check_baseline(options, targets, query)
            # RediSearch splits and stems a few words differently.
            is_right = lambda _, other, total=int(reply[0]): abs(int(other[0]) - total) <= 5 + total / 2
            figures = cpu_us(targets, 3 * TURNS, lambda _, query=query: query, is_right, in_flight=1)
            progress(f"  {query}: {int(reply[0]):,} results")
            yield f"{title}, µs", figures
        yield "the slowest first run of these queries, elapsed ms", {"Pontoon": 1000 * slowest}


def check_baseline(options, targets, query):
    """Checks that another build of Pontoon gives exactly the same reply."""
    if options.baseline:
        own, other = (targets[name].connect().call(*query) for name in ("Pontoon", options.reference))
        assert own == other, f"{query[:3]} gets {own} instead of {other}"


def cosine(options, count):
    yield nearest(options, count // 5, 384)
    yield nearest(options, count * 9 // 20 // TURNS * TURNS, 1536)


def nearest(options, count, dimensions):
    query = lambda n: knn("index", n, dimensions=dimensions)
    is_right = lambda n, reply: reply[:2] == [b"10", b"doc:%d" % n]
    field = f"embedding VECTOR FLAT 6 TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC COSINE"
    with systems(options, field, CHART_MEMORY) as (_, targets):
        store(targets, count, lambda n: ["embedding", vector(n, dimensions)])
        check_baseline(options, targets, query(count))
        figures = cpu_us(targets, min(count, 3 * TURNS), query, is_right, in_flight=1)
        return f"KNN of {count:,} vectors with {dimensions:,} dimensions, µs", figures


def vectors(options, count):
    is_right = lambda n, reply: reply[:2] == [b"10", b"doc:%d" % n]
    with systems(options, VECTOR_FIELD) as (cluster, targets):
        search = lambda queries: cpu_us(targets, queries, lambda n: knn("index", n), is_right, in_flight=1)
        memory = lambda: {name: memory_bytes(target.pids[0]) / (1 << 20) for name, target in targets.items()}
        yield "`HSET` of a vector, µs", store(targets, count, lambda n: ["embedding", vector(n)])
        yield "KNN, µs", search(TURNS if options.short else 5 * TURNS)
        yield "memory after loading and searching, MiB", memory()
        # This flushes the state, so that no log replay refills the write buffers.
        cluster.call(1, "DEBUG", "DIGEST")
        cluster.stop(1, signal.SIGTERM)
        targets["Pontoon"] = restarted = started(cluster)
        before = rates.usage(restarted).cpu_us
        assert is_right(0, restarted.connect().call(*knn("index", 0)))
        yield "first KNN after a restart, µs", {"Pontoon": rates.usage(restarted).cpu_us - before}
        yield "KNN after Pontoon's restart, µs", search(TURNS)
        yield "memory after Pontoon's restart and searching, MiB", memory()


def unindexed(options, _):
    ratchet = pathlib.Path(options.pontoon).with_name("ratchet")
    if not ratchet.exists():
        yield "unindexed writes, instructions", {}
        return
    for name, without, beside in map(str.split, run(ratchet, "--unindexed").splitlines()):
        yield f"unindexed `{name}`, instructions", {"Pontoon": int(beside), "no index": int(without)}


def table(options):
    count, rows = max(100, round(int(DOCUMENTS * options.scale), -2)), []
    for part in (tags, text, cosine, vectors, unindexed):
        if not re.search(options.only, part.__name__):
            continue
        for title, figures in part(options, count):
            progress(f"  {title}: {figures}")
            own = figures.pop("Pontoon", None)
            row = {"": title, "Pontoon": f"{own:,.0f}" if own else NO_FIGURE, "compared with": "", "ratio": ""}
            if options.baseline:
                old = figures.pop(options.reference, None)
                row[f"{options.reference} (ratio)"] = f"{old:,.0f} ({own / old:.3f})" if old else ""
            for name, other in figures.items():
                row |= {"compared with": f"{name}: {other:,.0f}", "ratio": f"{own / other:.3f}"}
            rows.append(row)
    return markdown(rows)
