#!/usr/bin/env python3
"""Checks that memory and disk space stay bounded, and that a new server catches up with a busy cluster.

Prints each figure next to its limit, and exits with 1 if one is missed. All of it takes about half an hour.

    cargo build --profile dist && testing/system/bounds.py --pontoon target/dist/pontoon
    testing/system/bounds.py --scale 0.1 space join     # only these checks, with a tenth of the data
"""

import json
import os
import random
import subprocess
import time

from cluster import Cluster, Connection, argument_parser, eventually, print_header, print_row, run, running
from cluster import store_leaderboard, store_megabytes

MB = 10**6
VALUE_BYTES = 100_000


def within(title, figure, limit):
    print_row(title, f"{figure:,.2f}", f"{limit:,}" if figure <= limit else f"{limit:,}: **missed**")
    return figure <= limit


def directory_bytes(directory):
    # A file may be deleted while `du` runs, which is an error.
    return int(subprocess.run(["du", "-s", "-B1", directory], capture_output=True).stdout.split()[0])


def bench(options, port, *flags):
    return [options.pontoon, "bench", "--servers", f"127.0.0.1:{port}", "--json", *flags]


def memory(options):
    """Mixed load and clients that don't read, on twenty times more data than memory."""
    with Cluster(options.pontoon, options.port, "--memory-bytes", "256MiB", "--request-timeout", "1m") as cluster:
        cluster.start(1)
        port, megabytes = options.port + 1, int(5000 * options.scale)
        store_megabytes(port, megabytes)
        store_leaderboard(port, int(2_000_000 * options.scale))
        slow_readers = [Connection(port) for _ in range(30)]
        for reader in slow_readers:
            reader.socket.sendall(b"".join(b"GET preload-%d\r\n" % random.randrange(megabytes * 10) for _ in range(500)))
        seconds, connection = max(10, int(60 * options.scale)), Connection(port)
        loads = (bench(options, port, "--op", op, "--keys", 10**6, "--seconds", seconds) for op in ("put", "get"))
        with running(next(loads)) as writes, running(next(loads)):
            while writes.poll() is None:
                connection.call("GET", f"preload-{random.randrange(megabytes * 10)}")
                connection.call("ZINCRBY", "board", 1, f"player:{random.randrange(2_000_000):012}")
                connection.call("SCAN", 0, "COUNT", 1000)
        with open(f"/proc/{cluster.processes[1].pid}/status") as status:
            peak_kib = int(dict(line.split(":", 1) for line in status)["VmHWM"].split()[0])
        yield within(f"peak MiB with --memory-bytes 256MiB and {megabytes:,} MB of data", peak_kib / 1024, 320)


def space(options):
    """Overwrites values, then removes nine tenths of the data in each of three ways."""
    count = int(3000 * MB * options.scale) // VALUE_BYTES
    value = lambda: os.urandom(VALUE_BYTES // 2).hex()
    store = lambda call, number: call("SET", number, value())
    ways = {
        "deleting": (store, lambda call, number: call("DEL", number)),
        "expiring": (store, lambda call, number: call("PEXPIRE", number, 100)),
        "trimming": (
            lambda call, _: call("XADD", "stream", "*", "field", value()),
            lambda call, number: call("XTRIM", "stream", "MAXLEN", count - 1 - number),
        ),
    }
    for title, (add, remove) in ways.items():
        with Cluster(options.pontoon, options.port) as cluster:
            cluster.start(1)
            eventually(lambda: Connection(options.port + 1).call("SET", "ready", 1))
            call, size = Connection(options.port + 1).call, lambda: directory_bytes(f"{cluster.directory}/1/state")
            for number in range(count):
                add(call, number)
            if title == "deleting":
                peak = 0
                for number in range(6 * count):
                    add(call, random.randrange(count))
                    peak = max(peak, size()) if number % 200 == 0 else peak
                yield within("peak of the files, as a multiple of the overwritten data", peak / count / VALUE_BYTES, 2.5)
            for number in range(count * 9 // 10):
                remove(call, number)
            started = time.monotonic()
            while size() > count * VALUE_BYTES / 5 and time.monotonic() < started + 180:
                time.sleep(1)
            yield within(f"seconds until four fifths of the space are free after {title}", time.monotonic() - started, 120)


def join(options):
    """Adds a fourth server while clients write at half of the top rate, with a log of only 4 MiB."""
    with Cluster(options.pontoon, options.port, "--snapshot-log-bytes", "4MiB") as cluster:
        cluster.start(1)
        for server in (2, 3):
            cluster.join(server)
            # The next server may join through this one.
            cluster.info(server)
        cluster.await_voters()
        port = options.port + cluster.leader()
        store_megabytes(port, int(2000 * options.scale))
        rate = int(json.loads(run(*bench(options, port, "--seconds", 5)))["operations_per_second"] / 2)
        with running(bench(options, port, "--rate", rate, "--seconds", 900)):
            started, applied = time.monotonic(), lambda server: int(cluster.info(server)["raft_applied_index"])
            cluster.join(4)
            # The new server is asked after the others, so it can only seem ahead if it's close behind.
            while min(map(applied, (1, 2, 3))) > applied(4) and time.monotonic() < started + 600:
                time.sleep(0.1)
            yield within(f"seconds until a new server has caught up with {rate:,} writes a second", time.monotonic() - started, 590)
        yield within("snapshots that it received", cluster.log(4).count("snapshot received"), 1)


def main():
    checks = {check.__name__: check for check in (memory, space, join)}
    arguments = argument_parser(__doc__, 18100)
    arguments.add_argument("checks", nargs="*", default=list(checks), help=", ".join(checks))
    arguments.add_argument("--scale", type=float, default=1, help="a factor for the amounts of data")
    options = arguments.parse_args()
    print_header("figure", "measured", "at most")
    return 0 if all([passed for name in options.checks for passed in checks[name](options)]) else 1


if __name__ == "__main__":
    raise SystemExit(main())
