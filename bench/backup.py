#!/usr/bin/env python3
"""Measures a backup of three servers while six clients write, and its restore.

    cargo build --profile dist && bench/backup.py --megabytes 1000
"""

import os
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from support import Connection, argument_parser, eventually, pontoon_cluster, running, store_megabytes

CLIENTS = 6


def write(port, stop):
    """Writes until `stop` is set. Returns the seconds of each request."""
    connection, times = Connection(port), []
    while not stop.is_set():
        started = time.monotonic()
        connection.call("INCR", "counter")
        times.append(time.monotonic() - started)
    return times


def timed(*command):
    started = time.monotonic()
    subprocess.check_output(command)
    print(f"{command[1]}: {time.monotonic() - started:.1f} s")


def back_up(options, file):
    store_megabytes(options.port, options.megabytes)
    with ThreadPoolExecutor(CLIENTS) as threads:
        stop = threading.Event()
        clients = [threads.submit(write, options.port + number % 3, stop) for number in range(CLIENTS)]
        try:
            timed(options.pontoon, "backup", file, "--servers", f"127.0.0.1:{options.port}")
        finally:
            stop.set()
    times = [seconds for client in clients for seconds in client.result()]
    print(f"size: {os.path.getsize(file) / 1e6:,.0f} MB")
    print(f"meanwhile: {len(times):,} writes, the longest took {max(times) * 1000:.0f} ms")


def main():
    arguments = argument_parser(__doc__, 17901)
    arguments.add_argument("--megabytes", type=int, default=1000)
    options = arguments.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        file, data = f"{folder}/backup", f"{folder}/data"
        with pontoon_cluster(options):
            back_up(options, file)
        timed(options.pontoon, "verify", file)
        timed(options.pontoon, "restore", file, "--data", data)
        with running([options.pontoon, "serve", "--data", data, "--listen", f"127.0.0.1:{options.port}"]):
            keys = eventually(lambda: Connection(options.port).call("KEYS", "preload-*"))
            assert len(keys) == options.megabytes * 10, f"the restored server has {len(keys)} keys"


if __name__ == "__main__":
    main()
