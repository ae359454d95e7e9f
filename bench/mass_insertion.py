"""Compares `pontoon cli --pipe` with `redis-cli --pipe` through the proxy, and checks every key."""

import argparse
import statistics
import subprocess
import time

from cluster import PATIENT, Cluster, Connection, encode, progress
from pages import Missed, markdown

KEYS = 1_000_000
RATIO_MIN = 0.8
# Keys per request while the result is being checked.
BATCH = 10_000
OURS, THEIRS = "`pontoon cli`", "`redis-cli` through the proxy"


def measure(options: argparse.Namespace, loader: str, keys: list[str], kills_leader: bool) -> float:
    """Loads the keys into a new cluster, and returns the keys per second."""
    # Unlike `SET`, an `INCR` shows whether it was applied twice.
    requests = b"".join(encode(["INCR", key]) for key in keys)
    middle = len(requests) // 2
    with Cluster(options.pontoon, options.port, *PATIENT) as cluster:
        cluster.bootstrap()
        cluster.start_proxy(*PATIENT)
        leader = cluster.leader()
        command = {
            OURS: [options.pontoon, "cli", "--servers", cluster.addresses(), "--timeout", "30s", "--pipe"],
            THEIRS: ["redis-cli", "-p", str(options.port), "--pipe"],
        }[loader]
        started = time.monotonic()
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as load:
            assert load.stdin
            load.stdin.write(requests[:middle])
            if kills_leader:
                cluster.stop(leader)
            load.stdin.write(requests[middle:])
            output = load.communicate()[0].decode()
        seconds = time.monotonic() - started
        assert load.returncode == 0 and f"errors: 0, replies: {len(keys)}" in output, f"{loader} failed: {output}"
        proxy = Connection(options.port)
        for start in range(0, len(keys), BATCH):
            values = set(proxy.call("MGET", *keys[start : start + BATCH]))
            assert values == {b"1"}, f"{loader} lost or repeated a write: {values}"
    return len(keys) / seconds


def table(options: argparse.Namespace) -> str:
    keys = [f"key:{number}" for number in range(int(KEYS * options.scale))]
    rows, ratios = [], []
    for title, kills_leader in ("no failure", False), ("leader killed halfway", True):
        progress(f"  {title}")
        runs = [[measure(options, loader, keys, kills_leader) for loader in (OURS, THEIRS)] for _ in range(options.runs)]
        ours, theirs = map(statistics.median, zip(*runs))
        ratios.append(ours / theirs)
        rows.append({"keys per second": title, OURS: f"{ours:,.0f}", THEIRS: f"{theirs:,.0f}", "ratio": f"{ratios[-1]:.2f}"})
    text = f"{markdown(rows)}\n\nMedians of {options.runs} loads of {len(keys):,} keys, each of which was written exactly once."
    if min(ratios) < RATIO_MIN and not options.short:
        raise Missed(text)
    return text
