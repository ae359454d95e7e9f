"""Runs workloads while servers die. The scripts that use this module take the arguments PROXY_PORT MARKER.

A workload is a function that starts a library and returns two functions. `add(number)` stores a document, and
`check(number, count)` searches for one once `count` documents are stored. Nothing is retried, and nothing waits for indexing.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

URL, MARKER = f"redis://127.0.0.1:{sys.argv[1]}/0?socket_timeout=60", Path(sys.argv[2])
OWNERS = 3


def text(number):
    return f"walking topic{number} detail{number}"


def owner(number):
    """Returns a tag that libraries must escape."""
    return f"user-{number % OWNERS}@example.test"


def same_owner(number, count):
    return list(range(number % OWNERS, count, OWNERS))


def expect(actual, expected):
    assert actual == expected, f"got {actual!r} instead of {expected!r}"


def run(*workloads):
    """Creates the marker, and works until it's gone. Then restarts each library, which must find all its documents."""
    started = [workload() for workload in workloads]
    for add, check in started:
        add(0)
        check(0, 1)
    MARKER.touch()
    with ThreadPoolExecutor(len(workloads)) as threads:
        counts = [threads.submit(work, *functions) for functions in started]
    for workload, future in zip(workloads, counts):
        count = future.result()
        _, check = workload()
        for number in range(count):
            check(number, count)
        print(f"{workload.__name__}: {count} documents, none lost or repeated")


def work(add, check):
    count = 1
    while MARKER.exists() or count < 2 * OWNERS:
        add(count)
        check(count, count + 1)
        count += 1
        time.sleep(0.2)
    return count
