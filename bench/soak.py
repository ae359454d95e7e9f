"""Three servers with more data than memory take a steady load for half an hour, while one is replaced."""

import concurrent.futures
import contextlib
import dataclasses
import itertools
import random
import statistics
import time

from cluster import PEER, SERVERS, Cluster, Connection, encode, progress, wait_for
from disk import BULK_CLIENTS, CLIENTS, directory_mib, pushes, sets
from memory import MIB, Group
from pages import SOAK_CHART, Missed, markdown
from traffic import LARGE_BYTES_MEAN, OK, Report, drive, get, large_value, put, scattered, string, value

# The memory of a server in the Helm chart.
LIMIT_BYTES = 2048 * MIB
LARGE_BYTES, STRINGS, JOBS = 7e9, 500_000, 500_000
SECONDS, TOP_RATE_SECONDS, SESSION_SECONDS = 1800, 60, 30
SAMPLES = 180
# The space has leveled off if the last sixth of the run needs at most this times that of the sixth before.
GROWTH_MAX = 1.05

CHART_START = """\
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 380" font-family="system-ui, sans-serif" font-size="14">
<style>
text { fill: #1f2328 } path { fill: none; stroke: #8c959f } polyline { fill: none; stroke: #0b6e66; stroke-width: 1.5 }
@media (prefers-color-scheme: dark) { text { fill: #e6edf3 } polyline { stroke: #4fc3b5 } }
</style>"""
PANEL_HEIGHT, PLOT_LEFT, PLOT_WIDTH, PLOT_HEIGHT = 190, 60, 570, 125


@dataclasses.dataclass
class Sample:
    seconds: float
    disk_mib: list
    longest_ms: float


def mixed(large, strings, session_ms):
    """Yields overwrites, sessions that expire, the jobs of a queue, and reads."""
    for turn in itertools.count():
        yield put(random.randrange(strings))
        yield get(random.randrange(strings))
        yield encode(["SET", f"session:{turn}", value(turn), "PX", session_ms]), OK
        yield encode(["RPUSH", "queue", value(turn)]), None
        yield encode(["LPOP", "queue"]), len(string(value(0)))
        if turn % 8 == 0:
            yield (put if turn % 80 else get)(random.randrange(large), large_value, b"large")


def replace(cluster, server, group, delay):
    """Replaces a server and its disk. Returns the seconds until the new one votes."""
    time.sleep(delay)
    member, started = cluster.info(server)["raft_node_id"].encode(), time.monotonic()
    cluster.stop(server)
    # Deleting gigabytes would stall the disk, which the other servers share only in this test.
    (cluster.directory / str(server)).rename(cluster.directory / "lost")
    others = ",".join(cluster.address(other, PEER) for other in cluster.servers())
    cluster.start(server, "--join", others, preexec_fn=group.enter)
    cluster.await_voters(gone=member)
    return time.monotonic() - started


def watch(cluster, load, report, interval):
    """Returns samples until the load has ended."""
    samples, seen, started = [], 0, time.monotonic()
    while not load.done():
        concurrent.futures.wait([load], interval)
        latencies = report.latencies[seen:]
        seen += len(latencies)
        disk_mib = [round(directory_mib(cluster.directory / str(server))) for server in SERVERS]
        samples.append(Sample(time.monotonic() - started, disk_mib, 1000 * max(latencies, default=0)))
        if len(samples) % 6 == 0:
            longest_ms = max(sample.longest_ms for sample in samples[-6:])
            progress(f"  {samples[-1].seconds:.0f} s: {disk_mib} MiB, longest {longest_ms:.0f} ms, {report.errors.total()} errors")
    load.result()
    return samples


def digests(cluster, threads):
    """Returns the different digests of the servers, or `None` if they are of different entries."""

    def digest(port):
        connection = Connection(port)
        connection.socket.settimeout(SECONDS)
        return connection.call("DEBUG", "DIGEST")

    found = set(threads.map(digest, cluster.ports()))
    return found if len({text.split(b":")[0] for text in found}) == 1 else None


def chart(samples):
    panels = {
        "MiB on the disk of each server": list(zip(*(sample.disk_mib for sample in samples))),
        "Longest request, in ms": [[sample.longest_ms for sample in samples]],
    }
    lines, seconds = [CHART_START], samples[-1].seconds
    for panel, (title, curves) in enumerate(panels.items()):
        top, highest = panel * PANEL_HEIGHT + 35, max(map(max, curves))
        bottom = top + PLOT_HEIGHT
        lines.append(f'<text x="0" y="{top - 15}" font-weight="600">{title}</text>')
        lines.append(f'<path d="M{PLOT_LEFT} {top}V{bottom}h{PLOT_WIDTH}"/>')
        labels = [(PLOT_LEFT - 6, top + 8, f"{highest:,.0f}"), (PLOT_LEFT - 6, bottom, "0")]
        labels += [(PLOT_LEFT + PLOT_WIDTH * third // 3, bottom + 18, f"{seconds * third / 180:.0f} min") for third in (1, 2, 3)]
        lines += [f'<text x="{x}" y="{y}" text-anchor="end">{label}</text>' for x, y, label in labels]
        for curve in curves:
            point = lambda sample, y: f"{PLOT_LEFT + PLOT_WIDTH * sample.seconds / seconds:.0f},{bottom - PLOT_HEIGHT * y / highest:.0f}"
            lines.append(f'<polyline points="{" ".join(map(point, samples, curve))}"/>')
    return "\n".join([*lines, "</svg>\n"])


def table(options):
    large, strings, jobs = (int(count * options.scale) for count in (LARGE_BYTES / LARGE_BYTES_MEAN, STRINGS, JOBS))
    seconds = SECONDS * options.scale
    with contextlib.ExitStack() as stack:
        groups = {server: Group(server, LIMIT_BYTES) for server in SERVERS}
        for group in groups.values():
            stack.callback(group.path.rmdir)
        threads = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
        cluster = stack.enter_context(Cluster(options.pontoon, options.port))
        for server in SERVERS:
            cluster.start_initial_member(server, preexec_fn=groups[server].enter)
        cluster.run("wait")
        data = itertools.chain(sets(scattered(strings)), pushes(jobs), (put(number, large_value, b"large") for number in range(large)))
        stored = drive(options.port + cluster.leader(), data, BULK_CLIENTS)
        assert not stored.errors, stored.errors
        requests = mixed(large, strings, int(1000 * SESSION_SECONDS * options.scale))
        top = drive(options.port + cluster.leader(), requests, CLIENTS, TOP_RATE_SECONDS * options.scale)
        rate = (len(top.latencies) - top.errors.total()) / top.seconds / 2
        progress(f"  stored in {stored.seconds:.0f} s; half of the top rate is {rate:.0f} requests per second")
        leader, report = cluster.leader(), Report()
        term, follower = int(cluster.info(leader)["raft_term"]), leader % len(SERVERS) + 1
        load = threads.submit(drive, options.port + leader, requests, CLIENTS, seconds, rate, report)
        replacement = threads.submit(replace, cluster, follower, groups[follower], seconds / 6)
        samples = watch(cluster, load, report, seconds / SAMPLES)
        replacement.result()
        elections = max(int(cluster.info(server)["raft_term"]) for server in SERVERS) - term
        wait_for("the sessions' end", lambda: all(",expires=0," in cluster.info(server, "keyspace")["db0"] for server in SERVERS), SECONDS)
        are_equal = len(wait_for("digests of one entry", lambda: digests(cluster, threads), SECONDS)) == 1
    sixth = len(samples) // 6
    before, last = (statistics.mean(sum(sample.disk_mib) for sample in some) for some in (samples[-2 * sixth : -sixth], samples[-sixth:]))
    row = {
        "requests per second": f"{rate:,.0f}",
        "errors": f"{report.errors.total():,}",
        "elections": str(elections),
        "p99": f"{report.latency_ms(0.99):,.0f} ms",
        "longest request": f"{report.latency_ms(1):,.0f} ms",
        "longest round trip": f"{1000 * report.longest_round_trip:,.0f} ms",
        "replacement": f"{replacement.result():.0f} s",
        "digests": "equal" if are_equal else "different",
        "disk usage, last sixth / previous sixth": f"{last / before:.2f}",
    }
    (options.directory / SOAK_CHART).write_text(chart(samples))
    text = f"{markdown([row])}\n\n![Disk space and the longest request over time](soak.svg)"
    is_steady = not report.errors and not elections and report.latency_ms(1) <= 1000 and last <= GROWTH_MAX * before
    if not are_equal or not (is_steady or options.short):
        raise Missed(text)
    return text
